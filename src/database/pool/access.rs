//! Translates `pg_hba.conf` rules for PgBouncer, which sees the client's address while PostgreSQL sees the node's.
//!
//! PgBouncer skips each line that it cannot parse, even a `reject` rule, and reads some valid ones differently. So it
//! only gets lines that are generated here. A rule that has no translation becomes a `reject` rule for every client
//! that it might match. A rule that demands a certificate of named roles translates to `reject` for just those roles,
//! as the pool cannot log in to PostgreSQL with a client's certificate.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::POOL_ROLE;

/// The roles that no other machine can use through the pool. A rule that names only these needs no translation.
/// PgBouncer has a built-in user `pgbouncer`, whose password is empty in older versions.
const RESERVED_ROLES: [&str; 7] =
    [POOL_ROLE, "pgbouncer", "postgres", "hasup_replication", "hasup_fetch", "hasup_rewind", "hasup_site"];
const ALL: &str = "all";
const ALL_NETWORKS: [&str; 2] = ["0.0.0.0/0", "::/0"];
/// The source addresses of programs on the node. As at the local port, only PostgreSQL applies rules to them.
const LOCAL_NETWORKS: [&str; 2] = ["127.0.0.1/32", "::1/128"];

/// The part of a rule that PgBouncer cannot enforce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("its syntax is not supported")]
    Syntax,
    #[error("it has a group, a file or a regular expression instead of a name")]
    Name,
    #[error("its address is not an IP network")]
    Address,
    #[error("its method does not use the database password")]
    Method,
    #[error("its method has options")]
    Options,
}

/// The access rules for clients on other machines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRules {
    /// The lines for PgBouncer. They admit only clients that use TLS and a password.
    pub lines: Vec<String>,
    /// Each rule that was replaced by a `reject` rule, with the reason.
    pub unenforceable: Vec<String>,
}

impl ClientRules {
    /// Translates the text of a `pg_hba.conf` whose included files are inlined.
    pub fn translate(hba: &str) -> Self {
        let mut rules = Self::default();
        for line in hba.lines() {
            let (lines, obstacle) = translate_line(line);
            rules.lines.extend(lines);
            rules.unenforceable.extend(obstacle.map(|why| format!("`{}`: {why}", without_options(line))));
        }
        rules
    }

    /// Renders PgBouncer's `auth_hba_file`. PgBouncer rejects a client that matches no line.
    pub fn render(&self) -> String {
        // Only hasup's user can open the socket, and is a superuser anyway. The daemon inspects server connections there.
        let mut lines =
            vec!["# Written by hasup. Changes are overwritten.".to_owned(), "local all all trust".to_owned()];
        lines.extend(LOCAL_NETWORKS.map(|network| format!("host all all {network} md5")));
        lines.extend(ALL_NETWORKS.map(|network| format!("host all {} {network} reject", RESERVED_ROLES.join(","))));
        lines.iter().chain(&self.lines).flat_map(|line| [line, "\n"]).collect()
    }

    /// Returns whether the rules admit `role` to `database` from some address, but not from `address`.
    pub(crate) fn admits_only_others(&self, role: &str, database: &str, address: IpAddr) -> bool {
        let (mut rejected, mut admits_others) = (Vec::<IpNet>::new(), false);
        for (network, is_admitted) in self.lines.iter().filter_map(|line| match_line(line, role, database)) {
            if !is_admitted {
                rejected.push(network);
            } else if network.contains(&address) && !rejected.iter().any(|earlier| earlier.contains(&address)) {
                return false;
            } else if network.prefix_len() > 0 || network.contains(&address) {
                // The default rule also admits the other address family, which a rule for 0.0.0.0/0 is not meant to spare.
                admits_others |= !rejected.iter().any(|earlier| earlier.contains(&network));
            }
        }
        admits_others
    }
}

/// If a translated line applies to `role` and `database`, returns its network and whether it admits them.
fn match_line(line: &str, role: &str, database: &str) -> Option<(IpNet, bool)> {
    let mut fields = Fields(line.strip_prefix("hostssl")?);
    let mut lists = |name: &str| {
        let matches = |token: &Token| match token.is_quoted {
            true => token.text == name,
            false => token.text == ALL || token.text == "sameuser" && role == database,
        };
        fields.list().is_ok_and(|tokens| tokens.iter().any(matches))
    };
    if !(lists(database) && lists(role)) {
        return None;
    }
    Some((fields.word().ok()?.text.parse().ok()?, fields.word().ok()?.text != "reject"))
}

/// Returns a rule up to its first option, as that may be a password.
fn without_options(line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().take_while(|word| !word.contains('=')).take(6).collect();
    words.join(" ")
}

#[derive(Debug, Clone, Copy)]
struct Token<'a> {
    text: &'a str,
    is_quoted: bool,
}

impl Token<'_> {
    fn is_keyword(self, keyword: &str) -> bool {
        !self.is_quoted && self.text == keyword
    }
}

/// The fields of a line, each of which is a comma-separated list.
struct Fields<'a>(&'a str);

impl<'a> Fields<'a> {
    const BLANKS: [char; 3] = [' ', '\t', '\r'];

    fn is_at_end(&self) -> bool {
        self.0.trim_start_matches(Self::BLANKS).chars().next().is_none_or(|first| first == '#')
    }

    /// Reads the next field. Fails on partly quoted words and stray commas, which PostgreSQL reads in its own way.
    fn list(&mut self) -> Result<Vec<Token<'a>>, Obstacle> {
        let is_separator = |c: char| Self::BLANKS.contains(&c) || c == ',' || c == '#';
        let mut tokens = Vec::new();
        loop {
            let rest = self.0.trim_start_matches(Self::BLANKS);
            let is_quoted = rest.starts_with('"');
            let (text, rest) = match rest.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"').ok_or(Obstacle::Syntax)?,
                None => rest.split_at(rest.find(is_separator).unwrap_or(rest.len())),
            };
            // The replacement character stands for bytes in another encoding.
            let is_unusual = |c: char| c == '"' || c == char::REPLACEMENT_CHARACTER || c.is_control();
            if text.is_empty() && !is_quoted || text.contains(is_unusual) || rest.starts_with(|c| !is_separator(c)) {
                return Err(Obstacle::Syntax);
            }
            tokens.push(Token { text, is_quoted });
            self.0 = rest.strip_prefix(',').unwrap_or(rest);
            if !rest.starts_with(',') {
                return Ok(tokens);
            }
        }
    }

    fn word(&mut self) -> Result<Token<'a>, Obstacle> {
        match self.list()?.as_slice() {
            [token] => Ok(*token),
            _ => Err(Obstacle::Syntax),
        }
    }
}

/// Returns PgBouncer's lines for one line of `pg_hba.conf`, and the reason if they reject clients in its place.
fn translate_line(line: &str) -> (Vec<String>, Option<Obstacle>) {
    let (databases, roles, networks, method) = match parse_rule(line) {
        Ok(None) => return (Vec::new(), None),
        Ok(Some(Rule { databases, roles, networks, method })) => (databases, roles, networks, method),
        Err(why) => (Err(why), Err(why), Err(why), Err(why)),
    };
    let obstacles = [databases.as_ref().err(), roles.as_ref().err(), networks.as_ref().err(), method.as_ref().err()];
    let obstacle = obstacles.into_iter().flatten().next().copied();
    let method = method.ok().filter(|_| obstacle.is_none()).unwrap_or("reject");
    let [databases, roles] = [databases, roles].map(|names| names.unwrap_or_else(|_| ALL.to_owned()));
    let networks = networks.unwrap_or_else(|_| ALL_NETWORKS.map(str::to_owned).to_vec());
    (networks.iter().map(|network| format!("hostssl {databases} {roles} {network} {method}")).collect(), obstacle)
}

/// The parts of a rule in PgBouncer's syntax.
struct Rule {
    databases: Result<String, Obstacle>,
    roles: Result<String, Obstacle>,
    networks: Result<Vec<String>, Obstacle>,
    method: Result<&'static str, Obstacle>,
}

/// Parses a line. Returns `None` if it cannot match a client that reaches the pool from another machine.
fn parse_rule(line: &str) -> Result<Option<Rule>, Obstacle> {
    // A backslash joins the next line to this one, even in a comment.
    if line.trim_end_matches('\r').ends_with('\\') {
        return Err(Obstacle::Syntax);
    }
    let mut fields = Fields(line);
    if fields.is_at_end() {
        return Ok(None);
    }
    match fields.word()?.text {
        "host" | "hostssl" | "hostnogssenc" => {}
        "local" | "hostnossl" | "hostgssenc" => return Ok(None),
        _ => return Err(Obstacle::Syntax),
    }
    let (mut databases, mut roles) = (fields.list()?, fields.list()?);
    databases.retain(|name| !name.text.is_empty() && !name.is_keyword("replication"));
    roles.retain(|name| !name.text.is_empty() && !RESERVED_ROLES.contains(&name.text));
    let networks = parse_networks(&mut fields);
    let is_local = networks.as_ref().is_ok_and(|networks| networks.iter().all(|it| LOCAL_NETWORKS.contains(&&**it)));
    if databases.is_empty() || roles.is_empty() || is_local {
        return Ok(None);
    }
    // For `all`, a certificate rule would close the pool unnoticed.
    let names_its_roles = !roles.iter().any(|name| name.is_keyword(ALL));
    let method = fields.word().and_then(|method| match method.text {
        "reject" => Ok("reject"),
        name if names_its_roles && demands_certificate(name, fields.0) => Ok("reject"),
        "md5" | "password" | "trust" | "scram-sha-256" if !fields.is_at_end() => Err(Obstacle::Options),
        // The pool needs the password to log in to PostgreSQL, and `md5` uses SCRAM where it can.
        "md5" | "password" | "trust" => Ok("md5"),
        "scram-sha-256" => Ok("scram-sha-256"),
        _ => Err(Obstacle::Method),
    });
    let is_group = |name: Token| name.is_keyword("samerole") || name.is_keyword("samegroup");
    let databases = render_names(&databases, &[ALL, "sameuser"], is_group);
    let roles = render_names(&roles, &[ALL], |name| !name.is_quoted && name.text.starts_with('+'));
    Ok(Some(Rule { databases, roles, networks, method }))
}

/// Returns whether a rule with `method` admits only clients with a certificate. `options` is the rest of its line.
fn demands_certificate(method: &str, options: &str) -> bool {
    let mut options = options.split_whitespace().take_while(|word| !word.starts_with('#'));
    method == "cert" || options.any(|option| option.starts_with("clientcert=verify-"))
}

/// Quotes all names but `keywords`, as PgBouncer has more of those than PostgreSQL.
fn render_names(names: &[Token], keywords: &[&str], is_group: impl Fn(Token) -> bool) -> Result<String, Obstacle> {
    let render = |name: &Token| {
        // Quotes do not make a regular expression a name.
        if is_group(*name) || name.text.starts_with('/') || !name.is_quoted && name.text.starts_with('@') {
            return Err(Obstacle::Name);
        }
        let is_keyword = keywords.iter().any(|keyword| name.is_keyword(keyword));
        Ok(if is_keyword { name.text.to_owned() } else { format!("\"{}\"", name.text) })
    };
    Ok(names.iter().map(render).collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Reads an address with its prefix length or mask, and clears its host bits: with those, PgBouncer matches no client.
fn parse_networks(fields: &mut Fields) -> Result<Vec<String>, Obstacle> {
    let token = fields.word()?;
    if token.is_keyword(ALL) {
        return Ok(ALL_NETWORKS.map(str::to_owned).to_vec());
    }
    // Both families are aligned at the highest bit.
    let parse = |text: &str| match text.parse() {
        Ok(IpAddr::V4(ip)) => Ok((u128::from(ip.to_bits()) << 96, 32)),
        Ok(IpAddr::V6(ip)) => Ok((ip.to_bits(), 128)),
        Err(_) => Err(Obstacle::Address),
    };
    let (address, length) = token.text.split_once('/').map_or((token.text, None), |(ip, length)| (ip, Some(length)));
    let (bits, width) = parse(address)?;
    let length = match length {
        Some(length) => length.parse().ok().filter(|length| *length <= width),
        None => {
            let (mask, mask_width) = parse(fields.word()?.text)?;
            (mask_width == width && mask.leading_ones() == mask.count_ones()).then_some(mask.leading_ones())
        }
    };
    let length: u32 = length.ok_or(Obstacle::Address)?;
    let network = Ipv6Addr::from_bits(bits & !u128::MAX.checked_shr(length).unwrap_or(0));
    let [a, b, c, d, ..] = network.octets();
    let network = if width == 32 { IpAddr::V4(Ipv4Addr::new(a, b, c, d)) } else { network.into() };
    Ok(vec![format!("{network}/{length}")])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the translation without its type, and with `*` for the lines of both address families.
    fn translate(line: &str) -> (String, Option<Obstacle>) {
        let (lines, obstacle) = translate_line(line);
        let text = match lines.as_slice() {
            [v4, v6] if v4.replace("0.0.0.0/0", "::/0") == *v6 => v6.replace("::/0", "*"),
            lines => lines.join("\n"),
        };
        assert!(lines.iter().all(|line| line.starts_with("hostssl ")), "{lines:?}");
        (text.replace("hostssl ", ""), obstacle)
    }

    #[test]
    fn supported_rules_keep_their_meaning() {
        for (rule, expected) in [
            ("hostssl all,replication all all md5", "all all * md5"),
            ("host shop a, b 10.1.2.3/8 scram-sha-256 # c", r#""shop" "a","b" 10.0.0.0/8 scram-sha-256"#),
            ("host\tall all 10.1.2.3 255.255.0.0 reject\r", "all all 10.1.0.0/16 reject"),
            ("hostnogssenc all all fd00::1:2/112 password", "all all fd00::1:0/112 md5"),
            ("host all all 10.1.2.3/0 trust", "all all 0.0.0.0/0 md5"),
            ("host all all fd00::1/128 reject", "all all fd00::1/128 reject"),
            ("host sameuser sameuser,replication all reject", r#"sameuser "sameuser","replication" * reject"#),
            (r#"host "all","a #,b" "+x","@y" all md5"#, r#""all","a #,b" "+x","@y" * md5"#),
            (r#"host "replication" postgres,app all reject"#, r#""replication" "app" * reject"#),
        ] {
            assert_eq!(translate(rule), (expected.to_owned(), None), "{rule}");
        }
    }

    #[test]
    fn certificate_rule_rejects_only_the_roles_that_it_names() {
        for (rule, expected) in [
            ("hostssl shop a 10.0.0.0/8 cert", r#""shop" "a" 10.0.0.0/8 reject"#),
            ("hostssl all a,b all cert clientname=DN", r#"all "a","b" * reject"#),
            ("hostssl all a all scram-sha-256 clientcert=verify-full", r#"all "a" * reject"#),
            ("hostssl all a all md5 # clientcert=verify-full", r#"all "a" * md5"#),
        ] {
            assert_eq!(translate(rule), (expected.to_owned(), None), "{rule}");
        }
    }

    #[test]
    fn rules_for_other_clients_are_left_out() {
        for rule in [
            "",
            " # host all all all md5",
            "local all all peer map=x",
            "hostnossl all all all trust",
            "hostgssenc all all all gss",
            "host replication +copiers samenet cert",
            "hostssl all postgres,hasup_pool all cert map=x",
            "host all all 127.0.0.1/32 ident",
            r#"host all "" all md5"#,
        ] {
            assert_eq!(translate(rule), (String::new(), None), "{rule}");
        }
    }

    #[test]
    fn other_rules_reject_every_client_that_they_might_match() {
        use Obstacle::{Address, Method, Name, Options, Syntax};
        for (rule, expected, obstacle) in [
            ("hostssl shop a,all 10.0.0.0/8 cert", r#""shop" "a",all 10.0.0.0/8"#, Method),
            ("hostssl shop +staff all cert", r#""shop" all *"#, Name),
            ("host all a all ldap ldapserver=\"x\"", r#"all "a" *"#, Method),
            ("hostssl all all all md5 clientcert=verify-full", "all all *", Options),
            ("host shop a,+staff 10.0.0.0/8 reject", r#""shop" all 10.0.0.0/8"#, Name),
            ("host shop @staff all md5", r#""shop" all *"#, Name),
            (r#"host "/^a" a all md5"#, r#"all "a" *"#, Name),
            ("host samerole a all md5", r#"all "a" *"#, Name),
            ("host all a .example.com reject", r#"all "a" *"#, Address),
            ("host all a samenet md5", r#"all "a" *"#, Address),
            (r#"host all a "all" md5"#, r#"all "a" *"#, Address),
            ("host all a 010.0.0.0/8 reject", r#"all "a" *"#, Address),
            ("host all a 10.0.0.0/33 reject", r#"all "a" *"#, Address),
            ("host all a 10.0.0.1 255.0.0.255 reject", r#"all "a" *"#, Address),
            ("host all a 10.0.0.1 ffff:: reject", r#"all "a" *"#, Address),
            (r#"host all a"b" all reject"#, "all all *", Syntax),
            (r#"host all "a""b" all reject"#, "all all *", Syntax),
            ("host a ,b all reject", "all all *", Syntax),
            ("host all caf\u{fffd} all reject", "all all *", Syntax),
            ("local all all peer # \\", "all all *", Syntax),
            ("include more.conf", "all all *", Syntax),
        ] {
            assert_eq!(translate(rule), (format!("{expected} reject"), Some(obstacle)), "{rule}");
        }
    }

    #[test]
    fn rules_that_admit_clients_but_not_the_node_are_recognized() {
        for (rules, expected) in [
            ("", false),
            ("host app app 10.0.0.1/32 reject", true),
            ("host sameuser a,app 10.0.0.0/8 reject", true),
            ("host app app 10.0.0.2/32 reject", false),
            ("host shop app 10.0.0.1/32 reject\nhost app \"all\" 10.0.0.1/32 reject", false),
            ("host all app all reject", false),
            ("host all app 0.0.0.0/0 reject", false),
            ("host app app 10.1.0.0/16 md5\nhost app app all reject", true),
            ("host app app fd00::/64 md5\nhost app app all reject", true),
            ("host app app 10.1.0.0/16 md5\nhost all all 10.0.0.0/24 md5\nhost app app all reject", false),
        ] {
            let translated = ClientRules::translate(&format!("{rules}\nhostssl all all all md5"));
            assert_eq!(translated.admits_only_others("app", "app", [10, 0, 0, 1].into()), expected, "{rules}");
        }
    }

    #[test]
    fn order_is_kept_and_reasons_have_no_secrets() {
        let rules = ClientRules::translate("host a b ::/0 ldap ldapbindpasswd=\"x y\"\nhost all all ::/0 md5\n");
        assert_eq!(rules.lines, [r#"hostssl "a" "b" ::/0 reject"#, "hostssl all all ::/0 md5"]);
        assert_eq!(rules.unenforceable, ["`host a b ::/0 ldap`: its method does not use the database password"]);
    }
}
