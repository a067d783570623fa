//! Tests of hasup invoked as `consul`, in scripts that were written for Consul.
//!
//! The main guarantee is that `consul lock` runs one job at a time, whatever happens to the lock or its holder. The
//! tests use a symlink, an in-memory agent, and scripts that record when a job starts and ends.

use std::fs;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use raft_tests::dev_agent::DevAgent;
use raft_tests::wait::wait_for_true;

/// Timeout for an expected event on a busy machine. It is far shorter than the test jobs would run if they were not
/// killed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn locked_jobs_run_one_at_a_time_and_stop_when_the_lock_is_lost() {
    let agent = DevAgent::start();
    let notes = |name: &str| fs::read_to_string(agent.path(name)).unwrap_or_default();

    // Three concurrent jobs, whose output would show any overlap.
    let job = "consul lock jobs/a 'echo in >>notes; sleep 0.3; echo out >>notes'";
    let mut jobs: Vec<Child> = (0..3).map(|_| agent.shell_command(job).spawn().unwrap()).collect();
    assert!(jobs.iter_mut().all(|job| job.wait().unwrap().success()));
    assert_eq!(notes("notes"), "in\nout\n".repeat(3));
    assert_eq!(agent.run_shell("consul kv get -keys jobs/"), (Some(0), String::new()));

    // The job's failure affects the exit code only with `-child-exit-code`.
    let ended = |flags: &str| agent.run_shell(&format!("consul lock {flags} jobs/b 'exit 7' 2>&1"));
    assert_eq!(ended(""), (Some(0), "Error running handler: exit status 7\n".to_owned()));
    assert_eq!(ended("-child-exit-code").0, Some(2));

    // If the lock is lost, the job and its children are terminated.
    let job = "consul lock -child-exit-code jobs/c 'sleep 600 & echo $! >c; echo begun >>c; wait'";
    let mut holder = agent.shell_command(job).spawn().unwrap();
    wait_for_true("the job", WAIT_TIMEOUT, || notes("c").ends_with("begun\n"));
    let started = PathBuf::from("/proc").join(notes("c").lines().next().unwrap());
    assert!(started.exists());
    let busy = agent.run_shell("consul lock -try=1s jobs/c 'echo two'");
    assert_eq!(busy, (Some(1), String::new()));
    let address = agent.address();
    let session = format!(
        "s=$(curl -sS {address}/v1/kv/jobs/c/.lock | grep -o '\"Session\":\"[^\"]*' | cut -d'\"' -f4); \
         curl -sS -X PUT {address}/v1/session/destroy/$s"
    );
    assert_eq!(agent.run_shell(&session).1, "true");
    assert_eq!(holder.wait().unwrap().code(), Some(2));
    let is_gone = || fs::read_to_string(started.join("stat")).map_or(true, |stat| stat.contains(") Z "));
    wait_for_true("the end of what the job had started", WAIT_TIMEOUT, is_gone);

    // If the holder is killed, its session is not renewed, so its job must stop too.
    let job = "exec consul lock jobs/d 'echo $$ >d; sleep 600 & echo $! >>d; echo begun >>d; wait'";
    let mut holder = agent.shell_command(job).spawn().unwrap();
    let children = format!("/proc/{0}/task/{0}/children", holder.id());
    wait_for_true("the job", WAIT_TIMEOUT, || {
        notes("d").ends_with("begun\n") && fs::read_to_string(&children).unwrap().trim().contains(' ')
    });
    holder.kill().unwrap();
    holder.wait().unwrap();
    for process in notes("d").lines().take(2) {
        let is_gone = || fs::read_to_string(format!("/proc/{process}/stat")).map_or(true, |stat| stat.contains(") Z "));
        wait_for_true("the end of the job, and of what it had started", WAIT_TIMEOUT, is_gone);
    }
}

#[test]
fn watch_handler_gets_each_event_once() {
    let agent = DevAgent::start();
    let handed = || fs::read_to_string(agent.path("handed")).unwrap_or_default();
    let mut watch = agent.shell_command("exec consul watch -type=event -name=deploy 'cat >>handed'").spawn().unwrap();
    for before in 1..=4 {
        wait_for_true("the handler", WAIT_TIMEOUT, || handed().lines().count() >= before);
        if before < 4 {
            agent.run_shell("consul event -name=deploy");
        }
    }
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(handed().lines().map(|line| line.matches("deploy").count()).collect::<Vec<_>>(), [0, 1, 1, 1]);
}

#[test]
fn commands_print_the_output_that_consul_scripts_expect() {
    let agent = DevAgent::start();
    for (line, status, printed) in [
        ("consul kv put greeting 'hello <world>'", 0, "Success! Data written to: greeting\n"),
        ("consul kv get greeting", 0, "hello <world>\n"),
        ("consul kv get none 2>&1", 1, "Error! No key exists at: none\n"),
        ("consul kv export greeting | consul kv import -prefix=copy -", 0, "Imported: copy/greeting\n"),
        ("consul kv get -recurse copy", 0, "copy/greeting:hello <world>\n"),
        ("consul watch -type=key -key=greeting 'head -c 17; exit 1' 2>/dev/null", 1, "{\"Key\":\"greeting\""),
        ("consul services register -name=web -port=80 -tag=blue", 0, "Registered service: web\n"),
        ("consul catalog services -tags", 0, "consul      \nweb         blue\n"),
        ("consul members | awk '{print $3}'", 0, "Status\nalive\n"),
        ("consul kv put -base64 long \"$(seq 100 | base64)\" >/dev/null; consul kv get long | wc -l", 0, "101\n"),
        ("consul kv import '[{\"Key\":\"up\",\"Value\":\"aGk=\"}]'", 0, "Imported: up\n"),
        ("consul kv import '{\"key\":\"a\"}' 2>/dev/null", 1, ""),
        ("consul watch -type=service -service=web -tag=green -tag=blue", 0, "[]\n"),
        ("consul operator autopilot set-config -max-trailing-logs=100", 0, "Configuration updated!\n"),
        ("consul operator autopilot get-config | grep Trailing", 0, "MaxTrailingLogs = 100\n"),
        ("consul exec uptime 2>/dev/null", 1, ""),
        ("\"$(readlink -f \"$(command -v consul)\")\" consul kv get greeting", 0, "hello <world>\n"),
    ] {
        assert_eq!(agent.run_shell(line), (Some(status), printed.to_owned()), "{line}");
    }
    assert_eq!(agent.run_shell("cat pid").1, agent.process.id().to_string());
    let saved = agent
        .run_shell("consul snapshot save all.snap && consul kv delete greeting && consul snapshot restore all.snap");
    assert_eq!(saved.0, Some(0), "{saved:?}");
    assert_eq!(agent.run_shell("consul kv get greeting").1, "hello <world>\n");
}

/// An Ed25519 public key, and a JWT signed with it that is valid from 2020 to 2120 and has the claim `"job": "web"`.
const PUBLIC_KEY: &str = "MCowBQYDK2VwAyEAeYzeuhHsqXKVIvj0V15SVQrMfcYEg2VF301k200yV4M=";
const JWT: &str = "eyJhbGciOiJFZERTQSJ9.eyJpYXQiOjE1Nzc4MzY4MDAsImV4cCI6NDczMzUxMDQwMCwiam9iIjoid2ViIn0.\
                   rBPpzniZ8ZS2_oysUReFQzrnKcv2ZFLHiYlMlxWCuOeK-9lFKpNd1x8oTK8FjfPaG6R3sk-zBU_HqjN-n5NaBA";

#[test]
fn acl_commands_set_up_a_login_and_manage_templated_policies() {
    let agent = DevAgent::start_with(&["-hcl", r#"acl { enabled = true default_policy = "deny" }"#]);
    let key = format!("-----BEGIN PUBLIC KEY-----\n{PUBLIC_KEY}\n-----END PUBLIC KEY-----");
    let config = serde_json::json!({ "JWTValidationPubKeys": [key], "ClaimMappings": { "job": "job" } });
    fs::write(agent.path("config.json"), config.to_string()).unwrap();
    fs::write(agent.path("jwt"), JWT).unwrap();
    fs::write(agent.path("root"), "5d2c1b7e-0000-4000-8000-000000000001\n").unwrap();
    assert_eq!(agent.run_shell("consul acl bootstrap root").0, Some(0));
    let rule_id = "$(consul acl binding-rule list -method ci | head -c 8)";
    let role_id = "$(consul acl role read -name r | awk '/^ID/ {print $2}')";
    for (line, printed) in [
        ("consul acl auth-method create -type jwt -name ci -config @config.json", "Type:          jwt\n"),
        ("consul acl auth-method update -name ci -max-token-ttl 5m", "MaxTokenTTL:   5m0s\n"),
        ("consul acl auth-method read -name ci -format json", "\"job\": \"job\""),
        ("consul acl auth-method list", "ci:\n   Type:"),
        ("consul acl binding-rule create -method ci -bind-name other", "BindType:     service\n"),
        (&format!("consul acl binding-rule update -id {rule_id} -bind-name '${{value.job}}'"), "AuthMethod:   ci\n"),
        ("consul login -method ci -bearer-token-file jwt -token-sink-file own -meta a=b && stat -c %a own", "600"),
        ("CONSUL_HTTP_TOKEN_FILE=own consul acl token read -self", "   web (Datacenters: all)\n"),
        ("export CONSUL_HTTP_TOKEN_FILE=own; consul logout && ! consul logout 2>&1", "ACL not found"),
        (&format!("consul acl binding-rule delete -id {rule_id}"), "deleted successfully"),
        ("! consul login -method ci -bearer-token-file jwt -token-sink-file own 2>&1", "Permission denied"),
        ("consul acl auth-method delete -name ci && ! consul acl auth-method read -name ci 2>&1", "does not exist"),
        ("consul acl templated-policy list", "builtin/dns\nbuiltin/node\n"),
        ("consul acl templated-policy read -name builtin/node -meta", "node \"{{.Name}}\" {"),
        ("consul acl templated-policy preview -name builtin/node -var name:db1", "node \"db1\" {"),
        ("consul acl token create -templated-policy builtin/service -var name:api", "builtin/service\n      Name: api"),
        ("consul acl role create -name r -templated-policy builtin/dns", "   builtin/dns\n"),
        (
            &format!("consul acl role update -id {role_id} -append-templated-policy builtin/nomad-client"),
            "   builtin/dns\n      Datacenters: all\n   builtin/nomad-client\n",
        ),
        ("consul acl set-agent-token dns anonymous", "set successfully"),
    ] {
        let (status, output) = agent.run_shell(&format!("export CONSUL_HTTP_TOKEN_FILE=root; {line}"));
        assert!(status == Some(0) && output.contains(printed), "{line}: {status:?} {output}");
    }
}

#[test]
fn update_commands_change_only_what_their_flags_name() {
    let agent = DevAgent::start_with(&["-hcl", r#"acl { enabled = true tokens { initial_management = "root" } }"#]);
    let run = |line: &str| agent.run_shell(&format!("CONSUL_HTTP_TOKEN=root consul {line}"));
    let acl = |line: &str| {
        let (status, output) = run(&format!("acl {line} -format json"));
        assert_eq!(status, Some(0), "{line}");
        let mut object: serde_json::Value = serde_json::from_str(&output).unwrap();
        object.as_object_mut().unwrap().retain(|field, _| field != "Hash" && field != "ModifyIndex");
        object
    };
    let key = format!("-----BEGIN PUBLIC KEY-----\n{PUBLIC_KEY}\n-----END PUBLIC KEY-----");
    let config = serde_json::json!({ "JWTValidationPubKeys": [key], "ClaimMappings": { "job": "job" } });
    let rights = "-policy-name a -service-identity web:dc1 -node-identity db:dc2 -templated-policy builtin/dns";
    let token = "5d2c1b7e-0000-4000-8000-000000000002";
    let rule =
        "-method ci -selector value.job==a -bind-type templated-policy -bind-name builtin/node -bind-vars name=a";
    for (kind, flags, (id_flag, id_field), empty_flags) in [
        ("policy", "-name a -rules 'acl = \"read\"' -valid-datacenter dc1", ("id", "ID"), ""),
        ("role", &format!("-name a {rights}"), ("id", "ID"), "-description= -name="),
        (
            "token",
            &format!("-accessor {token} -role-name a -expires-ttl 1h {rights}"),
            ("id", "AccessorID"),
            "-description=",
        ),
        (
            "auth-method",
            &format!("-type jwt -name ci -max-token-ttl 5m -token-locality global -config '{config}'"),
            ("name", "Name"),
            "-description= -max-token-ttl 0s -token-locality= -config=",
        ),
        ("binding-rule", rule, ("id", "ID"), "-description= -bind-name= -bind-type="),
    ] {
        let mut expected = acl(&format!("{kind} create {flags}"));
        expected["Description"] = "new".into();
        for change in ["-description new", empty_flags] {
            assert_eq!(acl(&format!("{kind} update -{id_flag} {} {change}", expected[id_field])), expected, "{change}");
        }
    }

    acl("policy create -name b");
    acl("role create -name b -policy-name b");
    for (flags, lengths) in [
        ("-append-policy-name b -append-policy-name a -append-role-name b", [2, 2, 1, 1]),
        ("-append-service-identity api -append-node-identity db:dc1", [2, 2, 2, 2]),
        ("-policy-name b -node-identity db:dc1", [1, 2, 2, 1]),
        ("-merge-policies -policy-name a -role-name a -service-identity web", [2, 1, 1, 1]),
    ] {
        let updated = acl(&format!("token update -accessor-id {token} {flags}"));
        let lists = ["Policies", "Roles", "ServiceIdentities", "NodeIdentities"];
        assert_eq!(lists.map(|list| updated[list].as_array().map_or(0, Vec::len)), lengths, "{flags}");
    }
    assert_eq!(run(&format!("acl token update -id {token} -policy-name a -append-policy-name b")).0, Some(1));
    assert_eq!(run("operator autopilot set-config -min-quorum=-3").0, Some(1));
    assert_eq!(run("operator autopilot set-config -cleanup-dead-servers=0").0, Some(0));
}
