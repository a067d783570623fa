//! Tests the example alert rules, and service discovery with `consul_sd_configs` in Prometheus's configuration format.
//! The latter uses VictoriaMetrics, because Debian's Prometheus is built without Consul support.

use std::fs;
use std::process::{Command, Stdio};

use raft_tests::dev_agent::DevAgent;
use raft_tests::program::{acquire_test_slot, skip, tool_dir};
use serde_json::{Value, json};

use crate::agent::{KillOnDrop, free_port, poll_until};

#[test]
#[ignore = "extended"]
fn promtool_accepts_the_alert_rules_and_their_tests() {
    let promtool = match tool_dir("promtool") {
        Ok(dir) => dir.join("usr/bin/promtool"),
        Err(why) => return skip("promtool_accepts_the_alert_rules_and_their_tests", &why),
    };
    for words in [
        "check rules ../examples/monitoring/hasup.rules.yml",
        "test rules clients/alert_rules.yml",
        "check config --syntax-only ../examples/monitoring/prometheus.yml",
    ] {
        let words = words.split(' ');
        let output = Command::new(&promtool).args(words).current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// VictoriaMetrics discovers a service, scrapes it, and notices its deregistration. The service is the agent itself,
/// which exposes metrics.
#[test]
#[ignore = "full"]
fn victoria_metrics_discovers_a_service_and_sees_it_go() {
    let name = "victoria_metrics_discovers_a_service_and_sees_it_go";
    let _place = acquire_test_slot();
    let package = match tool_dir("victoria-metrics") {
        Ok(package) => package,
        Err(why) => return skip(name, &why),
    };
    let agent = DevAgent::start();
    let address = agent.address();
    let settings = json!({ "global": { "scrape_interval": "1s" }, "scrape_configs": [{
        "job_name": "found", "metrics_path": "/v1/agent/metrics", "params": { "format": ["prometheus"] },
        "consul_sd_configs": [{ "server": address, "services": ["store"], "tags": ["metrics"] }],
        "relabel_configs": [{ "source_labels": ["__meta_consul_service_id"], "target_label": "id" }],
    }] });
    let [file, data, log] = ["scrape.json", "data", "metrics.log"].map(|name| agent.folder.path().join(name));
    fs::write(&file, settings.to_string()).unwrap();
    let port = free_port();
    let mut command = Command::new(package.join("usr/bin/victoria-metrics"));
    command.arg(format!("-promscrape.config={}", file.display())).arg(format!("-storageDataPath={}", data.display()));
    command.args(["-promscrape.consulSDCheckInterval=1s", &format!("-httpListenAddr=127.0.0.1:{port}")]);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let _metrics = KillOnDrop(command.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    // Returns each target's catalog id and health.
    let targets = || -> Option<Vec<(Value, Value)>> {
        let url = format!("http://127.0.0.1:{port}/api/v1/targets?state=active");
        let found: Value =
            serde_json::from_slice(&Command::new("curl").args(["-sf", &url]).output().unwrap().stdout).ok()?;
        let found = found["data"]["activeTargets"].as_array()?.iter();
        Some(found.map(|target| (target["labels"]["id"].clone(), target["health"].clone())).collect())
    };
    poll_until("VictoriaMetrics", || targets().filter(Vec::is_empty));

    let service = |id: &str, tag: &str| json!({ "Name": "store", "ID": id, "Address": "127.0.0.1", "Port": agent.port, "Tags": [tag] });
    agent.request("PUT", "agent/service/register", &service("store-1", "metrics"));
    agent.request("PUT", "agent/service/register", &service("store-2", "none"));
    poll_until("the service, scraped", || targets().filter(|found| *found == [(json!("store-1"), json!("up"))]));
    agent.request("PUT", "agent/service/deregister/store-1", &Value::Null);
    poll_until("the service's removal", || targets().filter(Vec::is_empty));
    let log = fs::read_to_string(log).unwrap();
    let complaints: Vec<&str> = log.lines().filter(|line| line.contains("\terror\t")).collect();
    assert!(complaints.is_empty(), "{complaints:?}");
}
