//! Tests of parsing and validating `declared.toml`.

use std::time::Duration;

use super::*;

fn parse_errors(text: &str) -> Vec<String> {
    parse_declarations("d", text).unwrap_err().0
}

#[test]
fn services_are_sorted_after_their_dependencies() {
    let text = "\u{feff}[[service]]\r\nname = \"worker\"\r\ncommand = [\"/usr/bin/worker\", \"--loud\"]\r\nuser = \"app\"\r\n\
        runs = \"Active\"\r\nafter = [\"queue\"]\r\nenvironment = { LANG = \"C\" }\r\nstop_within = \"5s\"\r\n\
        [[service]]\r\nname = \"queue\"\r\nunit = \"rabbitmq-server.service\"\r\nruns = \"active\"\r\n";
    let services = parse_declarations("d", text).unwrap().services;
    assert_eq!(services.iter().map(|service| service.name.as_str()).collect::<Vec<_>>(), ["queue", "worker"]);
    assert_eq!(services[0].kind, ServiceKind::Unit("rabbitmq-server.service".to_owned()));
    assert_eq!((services[1].stop_timeout, services[1].runs), (Some(Duration::from_secs(5)), ServicePlacement::Active));
    assert_eq!(parse_declarations("d", ""), Ok(Declarations::default()));
}

#[test]
fn all_errors_are_reported_with_line_numbers() {
    let told = parse_errors(
        "[[service]]\nname = \"a b\"\nunit = \"x\"\nruns = \"primary\"\nrequire = true\n\n[[service]]\ncommand = [\"worker\"]\n\
         runs = \"standby\"\nstop_within = \"long\"\n[other]\n",
    );
    let begins = ["d:2: name", "d:4: runs", "d:3: unit", "d:5: `require`", "d:7: the service has no name"];
    for begin in begins {
        assert!(told.iter().any(|line| line.starts_with(begin)), "{begin}: {told:#?}");
    }
    for part in ["stop_within", "full path of a program", "names no user", "`other` is not known"] {
        assert!(told.iter().any(|line| line.contains(part)), "{part}: {told:#?}");
    }
    assert!(parse_errors("[[service]\n")[0].starts_with("d:1: "));
    assert!(parse_errors("[service]\nname = \"a\"\n")[0].contains("two brackets"));
}

#[test]
fn invalid_service_dependencies_are_rejected() {
    let service = |name: &str, runs: &str, after: &str| {
        format!("[[service]]\nname = \"{name}\"\nunit = \"{name}.service\"\nruns = \"{runs}\"\nafter = [{after}]\n")
    };
    let told = |one: String, other: String| parse_errors(&(one + &other)).join("\n");
    let circle = told(service("a", "active", "\"b\""), service("b", "active", "\"a\""));
    assert!(circle.contains("waits for itself"), "{circle}");
    let apart = told(service("a", "active", "\"b\""), service("b", "standby", ""));
    assert!(apart.contains("never run together"), "{apart}");
    let twice = told(service("a", "active", ""), service("a", "active", ""));
    assert!(twice.contains("two services"), "{twice}");
    let missing = told(service("a", "active", "\"c\""), String::new());
    assert!(missing.contains("not declared"), "{missing}");
}

#[test]
fn minority_flag_is_validated_for_services_and_addresses() {
    let service = |name: &str, runs: &str, more: &str| {
        format!("[[service]]\nname = \"{name}\"\nunit = \"{name}.service\"\nruns = \"{runs}\"\n{more}\n")
    };
    let address = |more: &str| format!("[[address]]\nname = \"x\"\nminority = true\n{more}\n");
    let good =
        service("a", "active", "minority = true\nafter = [\"b\", \"c\"]") + &service("b", "active", "minority = true");
    let good = good + &service("c", "everywhere", "") + &address("ip = \"10.0.0.100/24\"");
    let read = parse_declarations("d", &good).unwrap();
    assert!(read.addresses[0].in_minority && read.services.iter().filter(|service| service.in_minority).count() == 2);
    for (text, why) in [
        (service("a", "standby", "minority = true"), "is for services with"),
        (service("a", "active", "minority = true\nafter = [\"b\"]") + &service("b", "active", ""), "which has not"),
        (address("ip = \"10.0.0.100/24\"\nfor = \"standby\""), "is for IPv4 addresses of the active node"),
        (address("ip = \"fd00::9\""), "is for IPv4 addresses of the active node"),
    ] {
        let told = parse_errors(&text).join("\n");
        assert!(told.contains(why), "{text}: {told}");
    }
}

#[test]
fn parser_never_panics_on_random_input() {
    let pieces = [
        "[[service]]",
        "name",
        "=",
        "\"a\"",
        "\n",
        "[",
        "]",
        "runs",
        "{",
        "}",
        "after",
        "é",
        "\0",
        "command",
        "[[address]]",
        "[[hook]]",
        "ip",
        "check",
        "1",
        "'",
    ];
    let mut seed = 7_u64;
    for _ in 0..20_000 {
        let mut text = String::new();
        for _ in 0..12 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            text += pieces[usize::try_from(seed >> 33).unwrap() % pieces.len()];
        }
        let _ = parse_declarations("d", &text);
    }
}

#[test]
fn parses_addresses_hooks_and_checks() {
    let text = "[[address]]\nname = \"front\"\nip = \"10.0.0.100/24\"\n[[address]]\nname = \"reads\"\nip = \"fd00::1\"\nfor = \"Standby\"\n\
        interface = \"eth0\"\n[[hook]]\nname = \"tell\"\non = \"active\"\ncommand = [\"/bin/tell\"]\nuser = \"app\"\nwithin = \"1m\"\n\
        [[service]]\nname = \"a\"\nunit = \"a.service\"\nruns = \"active\"\nrequired = true\n\
        check = { http = \"http://localhost:1/x\", interval = \"2s\" }\n";
    let declared = parse_declarations("d", text).unwrap();
    let [front, reads] = &declared.addresses[..] else { panic!("{declared:?}") };
    assert_eq!((front.ip.to_string().as_str(), front.prefix, front.is_for_reads), ("10.0.0.100", Some(24), false));
    assert_eq!((reads.prefix, reads.interface.as_deref(), reads.is_for_reads), (None, Some("eth0"), true));
    let hook = &declared.hooks[0];
    assert_eq!(
        (hook.on, hook.timeout, hook.program.user.as_str()),
        (HookEvent::Active, Duration::from_secs(60), "app")
    );
    let service = &declared.services[0];
    let check = service.check.as_ref().unwrap();
    assert!(service.required && check.probe == ServiceProbe::Http("http://localhost:1/x".to_owned()));
    assert_eq!((check.interval, check.timeout), (Duration::from_secs(2), Duration::from_secs(5)));
}

#[test]
fn reports_errors_in_addresses_hooks_and_checks() {
    let address = |name: &str, rest: &str| format!("[[address]]\nname = \"{name}\"\n{rest}\n");
    let hook = |rest: &str| format!("[[hook]]\nname = \"h\"\n{rest}\n");
    let service = |rest: &str| format!("[[service]]\nname = \"s\"\nunit = \"s.service\"\n{rest}\n");
    for (text, told) in [
        (address("a", "ip = \"10.0.0.1\"") + &address("b", "ip = \"10.0.0.1/24\""), "d:4: 10.0.0.1 is declared twice"),
        (address("a", "ip = \"10.0.0.1\"") + &address("a", "ip = \"10.0.0.2\""), "two addresses are called"),
        (address("a", ""), "has no IP address"),
        (address("a", "ip = \"10.0.0.300\""), "write it like"),
        (address("a", "ip = \"10.0.0.3/33\""), "length of the network's prefix"),
        (address("a", "ip = \"127.0.0.1\""), "no machine can have"),
        (address("a", "ip = \"fe80::1\""), "link-local"),
        (address("a", "ip = \"10.0.0.3\"\ninterface = \"a b\""), "not a valid interface name"),
        (address("a", "ip = \"10.0.0.3\"\nfor = \"writes\""), "use \"active\" or \"standby\""),
        (hook("on = \"failover\"\ncommand = [\"/a\"]\nuser = \"b\""), "d:3: on = \"failover\" is not valid"),
        (hook("on = \"active\"\nuser = \"b\""), "has nothing to run"),
        (hook("on = \"active\"\ncommand = [\"/a\"]"), "names no user"),
        (service("runs = \"standby\"\nrequired = true"), "`required` is for services"),
        (service("runs = \"active\"\nrequired = \"yes\""), "true or false"),
        (service("runs = \"active\"\ncheck = { }"), "needs one of `http`"),
        (service("runs = \"active\"\ncheck = { tcp = \"5672\" }"), "not a host and port"),
        (service("runs = \"active\"\ncheck = { http = \"localhost\" }"), "not a URL"),
        (service("runs = \"active\"\ncheck = { tcp = \"a:1\", url = \"x\" }"), "not a field of a check"),
    ] {
        let wrong = parse_errors(&text);
        assert!(wrong.iter().any(|line| line.contains(told)), "{told}: {wrong:#?}");
    }
}

#[test]
fn example_declarations_file_is_valid() {
    let declared = parse_declarations("d", include_str!("../../../../examples/declared.toml")).unwrap();
    assert_eq!((declared.services.len(), declared.addresses.len(), declared.hooks.len()), (3, 2, 1));
}

#[test]
fn durations_and_bandwidth_limits_accept_common_notations() {
    let read = |within: &str, limit: &str| -> Result<(u64, u64), DeclarationErrors> {
        let program = format!("command = [\"/a\"]\nuser = \"b\"\nwithin = \"{within}\"\n");
        let text = format!(
            "[[hook]]\nname = \"h\"\non = \"active\"\n{program}\
             [[files]]\nname = \"f\"\npath = \"/f\"\nlimit = \"{limit}\"\n[files.on_change]\n{program}"
        );
        let declared = parse_declarations("d", &text)?;
        assert_eq!(declared.files[0].on_change.as_ref().unwrap().1, declared.hooks[0].timeout);
        Ok((declared.hooks[0].timeout.as_secs(), declared.files[0].directory.bytes_per_second.unwrap()))
    };
    assert_eq!(read("1h", "1.5 MB/s"), Ok((3600, 3 << 19)));
    assert_eq!(read("1m30s", "100 Mbps"), Ok((90, 12_500_000)));
    assert_eq!(read("30", "500"), Ok((30, 500)));
    assert!(read("1M", "1,5 MB/s").is_err_and(|DeclarationErrors(mistakes)| mistakes.len() == 3));
}

#[test]
fn error_list_is_truncated_for_a_file_with_many_errors() {
    let mistakes = parse_errors(&(0..20_000).map(|number| format!("k{number} = 1\n")).collect::<String>());
    assert!(mistakes[0].starts_with("d:1: `k0`"), "{}", mistakes[0]);
    assert_eq!(mistakes[50..], ["d: and 19950 more mistakes"]);
}

#[test]
fn no_break_space_is_named_as_the_cause() {
    let errors = parse_errors("[[service]]\nname\u{a0}= \"a\"\n");
    assert!(errors[0].starts_with("d:2: column 5 has a no-break space"), "{errors:?}");
}
