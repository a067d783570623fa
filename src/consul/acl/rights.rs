//! What a token may do: the rules of all its policies together.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::rules::{Grant, Resource, Rule};
use crate::reply::Fault;

/// What counts where no rule does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Otherwise {
    /// Everything: nobody is asked for tokens, or it is the agent itself.
    #[default]
    All,
    /// All but tokens, policies and snapshots.
    Allow,
    Deny,
}

/// The rights of whoever asks.
#[derive(Debug, Default)]
pub(crate) struct Rights {
    exact: BTreeMap<(Resource, Vec<u8>), Grant>,
    prefixes: BTreeMap<(Resource, Vec<u8>), Grant>,
    otherwise: Otherwise,
}

impl Rights {
    pub(crate) fn new(rules: impl IntoIterator<Item = Rule>, otherwise: Otherwise) -> Self {
        let mut rights = Self { otherwise, ..Self::default() };
        for rule in rules {
            let table = if rule.is_prefix { &mut rights.prefixes } else { &mut rights.exact };
            let known = table.entry((rule.resource, rule.name.into_bytes())).or_insert(rule.grant);
            *known = rule.grant.max(*known);
        }
        rights
    }

    /// Returns what the rule for a name says: its own, else the one for the longest beginning of it.
    fn granted(&self, resource: Resource, name: &[u8]) -> Option<Grant> {
        let mut key = (resource, name.to_vec());
        if let Some(grant) = self.exact.get(&key) {
            return Some(*grant);
        }
        loop {
            let ((of, prefix), grant) = self.prefixes.range(..=&key).next_back()?;
            if *of != resource {
                return None;
            }
            let common = prefix.iter().zip(&key.1).take_while(|(one, other)| one == other).count();
            if common == prefix.len() {
                return Some(*grant);
            }
            // whatever else the name begins with is at most as long as what it has in common with its neighbour
            key.1.truncate(common);
        }
    }

    /// Returns whether `wanted` is allowed where no rule says anything.
    fn otherwise(&self, resource: Resource) -> bool {
        match self.otherwise {
            Otherwise::All => true,
            Otherwise::Allow => resource != Resource::Acl,
            Otherwise::Deny => false,
        }
    }

    /// Returns whether there is nothing that may not be done.
    pub(crate) fn may_all(&self) -> bool {
        self.otherwise == Otherwise::All
    }

    /// Returns whether `wanted` may be done to what has this name.
    pub(crate) fn may(&self, wanted: Grant, resource: Resource, name: impl AsRef<[u8]>) -> bool {
        if self.may_all() {
            return true;
        }
        let name = name.as_ref();
        let granted = self.granted(resource, name);
        // who operates the cluster has its keys, too
        let granted =
            granted.or_else(|| self.granted(Resource::Operator, name).filter(|_| resource == Resource::Keyring));
        granted.map_or_else(|| self.otherwise(resource), |granted| allows(granted, wanted))
    }

    /// Returns whether some name of `resource` may be read. If not, a handler need not look at any record.
    pub(crate) fn may_read_any(&self, resource: Resource) -> bool {
        let allows_reading =
            |((of, _), grant): (&(Resource, _), &Grant)| *of == resource && allows(*grant, Grant::Read);
        self.otherwise(resource) || self.exact.iter().chain(&self.prefixes).any(allows_reading)
    }

    /// Returns whether anything may be changed.
    pub(crate) fn may_write_anything(&self) -> bool {
        let mut grants = self.exact.values().chain(self.prefixes.values());
        self.otherwise != Otherwise::Deny || grants.any(|grant| *grant == Grant::Write)
    }

    /// Returns whether a rule allows `wanted`, whatever may be done without one.
    pub(crate) fn grants(&self, wanted: Grant, resource: Resource, name: &str) -> bool {
        self.granted(resource, name.as_bytes()).is_some_and(|granted| allows(granted, wanted))
    }

    /// Refuses who may not do `wanted` to what has this name.
    pub(crate) fn need(&self, wanted: Grant, resource: Resource, name: impl AsRef<[u8]>) -> Result<(), Fault> {
        if self.may(wanted, resource, name) { Ok(()) } else { Err(denied()) }
    }

    /// The same, where Consul says what is missing.
    pub(crate) fn need_named(&self, resource: Resource, name: &str) -> Result<(), Fault> {
        let word = if resource == Resource::Node { "node" } else { "service" };
        self.need(Grant::Write, resource, name)
            .map_err(|denied| Fault { text: format!("{}: Missing {word}:write on {name}", denied.text), ..denied })
    }

    /// Returns whether all keys that begin so may be changed, those that are not there yet, too.
    pub(crate) fn may_write_below(&self, prefix: &[u8]) -> bool {
        if self.may_all() {
            return true;
        }
        let from = (Resource::Key, prefix.to_vec());
        let below = |table: &BTreeMap<(Resource, Vec<u8>), Grant>| {
            let rules = table.range((Bound::Included(&from), Bound::Unbounded));
            let mut below = rules.take_while(|((of, name), _)| *of == Resource::Key && name.starts_with(prefix));
            below.all(|(_, grant)| allows(*grant, Grant::Write))
        };
        let all = Self { prefixes: self.prefixes.clone(), otherwise: self.otherwise, ..Self::default() };
        all.may(Grant::Write, Resource::Key, prefix) && below(&self.exact) && below(&self.prefixes)
    }

    /// Returns whether an instance of a service, or a check of one, may be seen. What is about the node alone names no service.
    pub(crate) fn sees(&self, node: &str, service: &str) -> bool {
        self.sees_node(node) && (service.is_empty() || self.sees_service(service))
    }

    /// Returns the records that `find` builds, or none if no record of `resource` may be read.
    pub(crate) fn if_readable<T: Default>(&self, resource: Resource, find: impl FnOnce() -> T) -> T {
        if self.may_read_any(resource) { find() } else { T::default() }
    }

    pub(crate) fn sees_node(&self, node: &str) -> bool {
        self.may(Grant::Read, Resource::Node, node)
    }

    pub(crate) fn sees_service(&self, service: &str) -> bool {
        self.may(Grant::Read, Resource::Service, service)
    }
}

fn allows(granted: Grant, wanted: Grant) -> bool {
    granted != Grant::Deny && granted >= wanted
}

/// What Consul answers to who may not do something.
pub(crate) fn denied() -> Fault {
    Fault::forbidden("Permission denied")
}

#[cfg(test)]
mod tests {
    use super::super::rules::parse;
    use super::*;

    fn rights(text: &str) -> Rights {
        Rights::new(parse(text).unwrap(), Otherwise::Deny)
    }

    #[test]
    fn the_closest_rule_counts() {
        let rights = rights(
            "key_prefix \"\" { policy = \"read\" } key_prefix \"a/\" { policy = \"write\" } key_prefix \"a/b/\" { policy = \"deny\" }
             key \"a/b/c\" { policy = \"list\" } key_prefix \"a/bz\" { policy = \"read\" } key \"a/\" { policy = \"deny\" }",
        );
        for (key, wanted, may) in [
            ("x", Grant::Read, true),
            ("x", Grant::Write, false),
            ("a/x", Grant::Write, true),
            ("a/b", Grant::Write, true),
            ("a/b/x", Grant::Read, false),
            ("a/b/c", Grant::Read, true),
            ("a/b/c", Grant::List, true),
            ("a/b/c", Grant::Write, false),
            ("a/b/cd", Grant::Read, false),
            ("a/by", Grant::Write, true),
            ("a/c", Grant::List, true),
            ("a/", Grant::Read, false),
        ] {
            assert_eq!(rights.may(wanted, Resource::Key, key), may, "{wanted:?} {key}");
        }
        assert!(!rights.may(Grant::Read, Resource::Node, "x"));
    }

    #[test]
    fn each_kind_of_rule_is_about_its_own_names() {
        use Resource::{Acl, Agent, Event, Key, Keyring, Node, Operator, Query, Service, Session};
        for (word, resource) in [
            ("agent", Agent),
            ("event", Event),
            ("key", Key),
            ("node", Node),
            ("query", Query),
            ("service", Service),
            ("session", Session),
        ] {
            for (rule, others) in [(word.to_owned(), false), (format!("{word}_prefix"), true)] {
                let rights = rights(&format!("{rule} \"a\" {{ policy = \"write\" }}"));
                assert!(rights.may(Grant::Write, resource, "a"), "{rule}");
                assert_eq!(rights.may(Grant::Write, resource, "ab"), others, "{rule}");
                let all = [Acl, Agent, Event, Key, Keyring, Node, Operator, Query, Service, Session];
                assert_eq!(all.iter().filter(|other| rights.may(Grant::Read, **other, "a")).count(), 1, "{rule}");
            }
        }
        let operator = rights("operator = \"read\"");
        assert!(operator.may(Grant::Read, Operator, "") && operator.may(Grant::Read, Keyring, ""));
        assert!(!operator.may(Grant::Write, Operator, "") && !operator.may(Grant::Read, Acl, ""));
        assert!(!rights("operator = \"write\" keyring = \"deny\"").may(Grant::Read, Keyring, ""));
        assert!(rights("acl = \"write\"").may(Grant::Write, Acl, ""));
    }

    #[test]
    fn of_two_rules_for_a_name_the_stricter_counts_and_else_the_one_that_grants_more() {
        let both = |one: &str, other: &str| {
            let rule = |grant: &str| parse(&format!("key \"a\" {{ policy = \"{grant}\" }}")).unwrap();
            Rights::new(rule(one).into_iter().chain(rule(other)), Otherwise::Allow)
        };
        for (one, other, may) in
            [("read", "write", true), ("write", "read", true), ("deny", "write", false), ("read", "list", false)]
        {
            assert_eq!(both(one, other).may(Grant::Write, Resource::Key, "a"), may, "{one} {other}");
        }
    }

    #[test]
    fn a_whole_tree_of_keys_goes_only_where_each_of_them_may() {
        let rules = "key_prefix \"a/\" { policy = \"write\" } key_prefix \"a/b/\" { policy = \"read\" } key \"a/c/d\" { policy = \"deny\" }";
        for (prefix, may) in
            [("a/", false), ("a/b", false), ("a/c/", false), ("a/d/", true), ("a/c/d/", true), ("", false)]
        {
            assert_eq!(rights(rules).may_write_below(prefix.as_bytes()), may, "{prefix}");
        }
        assert!(Rights::default().may_write_below(b""));
        assert!(!Rights::new(parse(rules).unwrap(), Otherwise::Allow).may_write_below(b""));
    }

    #[test]
    fn where_all_is_allowed_tokens_are_not() {
        let rights = Rights::new([], Otherwise::Allow);
        assert!(rights.may(Grant::Write, Resource::Operator, "") && !rights.may(Grant::Read, Resource::Acl, ""));
    }
}
