//! Pure functions that render hasup's `pg_hba.conf` and `pg_ident.conf`.

use std::collections::BTreeSet;
use std::fmt::Write;

use hasup_base::types::NodeName;

use super::settings::{FETCH_ROLE, REPLICATION_ROLE, REWIND_ROLE, SITE_ROLE, SUPERUSER};

/// The rules that let the connection pool look up passwords, whatever the operator's rules say. An idle connection to
/// `template1` would make `CREATE DATABASE` fail.
pub(crate) const POOL_ROLE_RULES: &str = "host    template1    hasup_pool all reject\n\
                                          hostssl all          hasup_pool all scram-sha-256\n";

/// The first line of an `hba.conf` that admits no clients. A restarted daemon recognizes the file by it.
pub(crate) const CLOSED_HEADER: &str = "# Written by hasup: no clients until the cluster's rules are in force.\n";

/// Renders the `hba.conf` that admits only the local superuser and the roles with which nodes connect to each other.
pub(crate) fn render_closed_hba(uses_password: bool) -> String {
    let own = hasup_role_hba_rules(uses_password);
    format!("{CLOSED_HEADER}local   all,replication {SUPERUSER} peer map=hasup_local\n{own}")
}

/// Renders `hba.conf`: peer authentication on the Unix socket, certificates or a password for hasup's roles, and
/// passwords over TLS for all others. Those may also take base backups if their role has the privilege.
///
/// `shared` holds the cluster-wide rules, which go after hasup's own and before the defaults.
///
/// `md5` accepts both kinds of password: roles restored from a dump keep theirs, and new roles use SCRAM.
pub(crate) fn render_hba(shared: &str, uses_password: bool) -> String {
    let own = hasup_role_hba_rules(uses_password);
    format!(
        "# Written by hasup.\n\
         local   all,replication {SUPERUSER}       peer map=hasup_local\n\
         {own}\
         {shared}\
         local   all,replication all            peer\n\
         host    all,replication {SUPERUSER}     all reject\n\
         hostssl all,replication all            all md5\n"
    )
}

/// Renders `hba.conf` for an adopted cluster: hasup's own rules, the cluster-wide rules, then the original ones in
/// `theirs`.
pub(crate) fn render_adopted_hba(shared: &str, theirs: &str, uses_password: bool) -> String {
    let own = hasup_role_hba_rules(uses_password);
    format!(
        "# Written by hasup. Its own rows first, then those of `hasup postgres access`, then pg_hba.conf of the data directory.\n\
         local   postgres,template1 {SUPERUSER}    peer map=hasup_local\n\
         {own}\
         {shared}\
         {theirs}\n\
         # Written by hasup: for replication slots, unless a row above says otherwise.\n\
         local   replication {SUPERUSER}           peer map=hasup_local\n"
    )
}

/// Returns the `pg_hba.conf` rules that admit each of hasup's roles for its purpose only, and reject it
/// otherwise. The replication role also connects to `postgres`, to synchronize logical slots.
fn hasup_role_hba_rules(uses_password: bool) -> String {
    let method = if uses_password { "scram-sha-256" } else { "cert map=hasup" };
    format!(
        "hostssl replication  {REPLICATION_ROLE},{FETCH_ROLE} all {method}\n\
         hostssl postgres     {REWIND_ROLE},{REPLICATION_ROLE} all {method}\n\
         host    all,replication {REPLICATION_ROLE},{FETCH_ROLE},{REWIND_ROLE} all reject\n\
         {SITE_ROLE_REJECTION}"
    )
}

/// The rule that keeps the other site's role from logging in like a client.
const SITE_ROLE_REJECTION: &str = "host    all,replication hasup_site all reject\n";

/// Returns `hba` with the rule that admits the other site of a pair, or without it.
pub(crate) fn with_other_site(hba: &str, is_admitted: bool) -> String {
    let admission = format!("hostssl replication,postgres {SITE_ROLE} all scram-sha-256\n");
    let without = hba.replacen(&admission, "", 1);
    if is_admitted { without.replacen(SITE_ROLE_REJECTION, &(admission + SITE_ROLE_REJECTION), 1) } else { without }
}

/// Rejects the superuser and the pool's role ahead of the first rule that asks for a certificate. Otherwise a rule for
/// `all` roles would admit whoever gets a certificate with such a name. Earlier rules for those roles still apply.
pub(crate) fn guard_certificate_rules(hba: &str) -> String {
    let mut start = 0;
    let mut end = 0;
    for line in hba.split_inclusive('\n') {
        end += line.len();
        // A backslash joins the next line to this one.
        if line.trim_end_matches(['\r', '\n']).ends_with('\\') {
            continue;
        }

        let rule = hba[start..end].replace(['"', '\r'], "").replace("\\\n", "");
        // A `#` between quotes starts no comment, so a line with quotes is searched in full.
        let has_quotes = hba[start..end].contains('"') && !rule.trim_start().starts_with('#');
        let code = if has_quotes { &rule } else { rule.split('#').next().unwrap_or_default() };
        let mut words =
            code.split(|c: char| c.is_whitespace() || c == '#' || c == ',').filter(|it| !it.is_empty()).skip(3);
        if words.any(|word| word == "cert" || word.starts_with("clientcert=")) {
            let (before, after) = hba.split_at(start);
            return format!("{before}host    all,replication {SUPERUSER},hasup_pool all reject\n{after}");
        }
        start = end;
    }
    hba.to_owned()
}

/// Returns the common name of a node's certificate.
pub(crate) fn certificate_name(node: &NodeName) -> String {
    format!("hasup-node-{node}")
}

/// Renders `ident.conf`, which maps the local user to the superuser, and the certificates of exactly these members to
/// hasup's roles.
pub(crate) fn render_ident(local_user: &str, members: &BTreeSet<NodeName>) -> String {
    let mut text = String::from("# Written by hasup.\n");
    let mut row = |map: &str, outside: &str, role: &str| {
        let _infallible = writeln!(text, "{map} \"{}\" {role}", outside.replace('"', ""));
    };
    for user in BTreeSet::from([local_user, "root", SUPERUSER]) {
        row("hasup_local", user, SUPERUSER);
    }
    for member in members {
        for role in [REPLICATION_ROLE, FETCH_ROLE, REWIND_ROLE] {
            row("hasup", &certificate_name(member), role);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn superuser_is_rejected_ahead_of_the_first_certificate_rule() {
        let guard = "host    all,replication postgres,hasup_pool all reject\n";
        let before = "# cert\nhostssl all postgres 10.0.0.1/32 md5\nhostssl cert all all md5 # no cert yet\n";
        assert_eq!(guard_certificate_rules(before), before);

        for rule in [
            "hostssl all all all cert\nhostssl a b all cert\n",
            "hostssl all all all \"cert\"# comment",
            "hostssl all all all trust clientcert=verify-full\n",
            "hostssl all all \\\r\n all cert\r\n",
        ] {
            assert_eq!(guard_certificate_rules(&format!("{before}{rule}")), format!("{before}{guard}{rule}"));
        }
    }

    #[test]
    fn password_mode_has_no_certificate_rule_of_hasup() {
        for text in [render_hba("", true), render_closed_hba(true), render_adopted_hba("", "", true)] {
            assert!(!text.contains(" cert") && text.contains("hasup_fetch all scram-sha-256"), "{text}");
        }
    }

    #[test]
    fn only_members_certificates_are_mapped() {
        let text = render_ident("hasup", &BTreeSet::from(["n1".parse().unwrap()]));
        for role in ["hasup_replication", "hasup_fetch", "hasup_rewind"] {
            assert!(text.contains(&format!("hasup \"hasup-node-n1\" {role}\n")), "{text}");
        }
        assert!(text.contains("hasup_local \"hasup\" postgres\n"), "{text}");
    }
}
