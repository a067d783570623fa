"""Tests the alert rules, the scrape configuration and the dashboard with Debian's Prometheus and broken clusters."""

import contextlib
import json
import re
import threading
import time
import unittest
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg2
from hosts import REPOSITORY, Client, CommandFailed, Network, active_host, wait_for, wait_until_healthy
from tiers import extended

EXAMPLES = REPOSITORY / "examples/monitoring"
RULES = (EXAMPLES / "hasup.rules.yml").read_text()
# raft-tests/clients/alert_rules.yml tests these.
TESTED_WITH_PROMTOOL = {"BackupWarning", "OtherCritical"}
# Replaces the `for` of every rule.
FOR_SECONDS = 6
DATA_DIR = "/var/lib/hasup"
DECLARED = """
[[service]]
name = "worker"
command = ["/bin/sh", "-c", "while [ ! -e /run/break-service ]; do sleep 1; done; exit 1"]
user = "nobody"
runs = "everywhere"

[[hook]]
name = "announce"
on = "active"
command = ["/usr/bin/test", "!", "-e", "/run/break-hook"]
user = "nobody"

[[files]]
name = "uploads"
path = "/srv/uploads"
"""
# Signs the node's certificate again, with a validity of some days.
REISSUE_CERTIFICATE = """
    cd /var/lib/hasup/tls
    (umask 077; hasup ca export >/run/ca.pem)
    openssl x509 -in node.crt -x509toreq -key node.key -copy_extensions copyall |
        openssl x509 -req -CA /run/ca.pem -copy_extensions copyall -days {days} -out /run/node.crt
    cat /run/node.crt >node.crt
    systemctl reload hasup
"""


class Prometheus:
    """Debian's Prometheus with the example configuration, in which only the targets and the durations differ."""

    def __init__(self, host, clusters):
        self.host = host
        host.install("prometheus")
        head, job = (EXAMPLES / "prometheus.yml").read_text().replace(": 10s", ": 1s").split("scrape_configs:\n")
        jobs = ""
        for name, nodes in clusters.items():
            targets = json.dumps([f"{node.address}:7401" for node in nodes])
            jobs += re.sub(r"\[.*\]", targets, re.sub(r"(?<=: )hasup", name, job))
            host.write(f"/etc/prometheus/{name}.token", nodes[0].output(f"cat {DATA_DIR}/metrics.token"))
            host.write(f"/etc/prometheus/{name}-ca.crt", nodes[0].output(f"cat {DATA_DIR}/tls/ca.crt"))
        host.write("/etc/prometheus/prometheus.yml", f"{head}scrape_configs:\n{jobs}")
        rules = re.sub(r"for: \w+", f"for: {FOR_SECONDS}s", RULES).replace("[10m]", "[10s]")
        host.write("/etc/prometheus/hasup.rules.yml", rules)
        # A test host cannot provide all of the unit's sandbox.
        host.run("""
            promtool check config /etc/prometheus/prometheus.yml
            systemctl stop prometheus
            systemd-run --uid=prometheus prometheus
        """)

    def get(self, path, **parameters):
        url = f"http://{self.host.address}:9090/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=20) as response:
                return json.load(response)["data"]
        except OSError as error:
            raise CommandFailed(f"{url}: {error}") from None

    def query(self, expression):
        return self.get("query", query=expression)["result"]

    def alerts(self, expression):
        """Returns the alerts that `expression` selects, each with its kind and node if it has them."""
        labels = [sample["metric"] for sample in self.query(expression)]
        words = [[one["alertname"].removeprefix("Hasup"), one.get("kind"), one.get("node")] for one in labels]
        return {" ".join(filter(None, alert)) for alert in words}

    def firing(self):
        return self.alerts('ALERTS{alertstate="firing"}')

    def fired_since(self, began):
        return self.alerts(f'last_over_time(ALERTS{{alertstate="firing"}}[{int(time.monotonic() - began)}s])')

    def causes_of_other_critical(self, began, ignored):
        """Returns the problems since `began` that sufficed to fire OtherCritical, except the `ignored` ones."""
        problems = f"""
            (hasup_problem{{severity="critical"}} == 1 unless hasup_problem{{{ignored}}})
            and on (job, instance) hasup_majority == 1 and on (job) ALERTS{{alertname="HasupOtherCritical"}}
        """
        lasting = f"count_over_time(({problems})[{2 * FOR_SECONDS}s:1s]) > {FOR_SECONDS}"
        samples = self.query(f"last_over_time(({lasting})[{int(time.monotonic() - began)}s:1s])")
        return [sample["metric"] for sample in samples]


class Receiver(BaseHTTPRequestHandler):
    """Responds to heartbeats with the `status` of its server."""

    def do_GET(self):
        self.send_response(self.server.status)
        self.end_headers()

    def log_message(self, *_):
        pass


class Alerts(unittest.TestCase):
    def wait_for_alerts(self, expected, tolerated=frozenset()):
        try:
            wait_for("the alerts", lambda: self.prometheus.firing() - tolerated == expected, 150)
        except AssertionError:
            checks = [host.run("hasup check", check=False).stdout for host in self.nodes]
            self.fail(f"expected {expected}, but {self.prometheus.firing()} fire:\n{''.join(checks)}")

    @contextlib.contextmanager
    def fault(self, *expected, on_the_way=()):
        """Yields a function that waits for the `expected` alerts. After the repair, they must end, and no others may
        have fired, except those that a cluster passes through `on_the_way`."""
        # Every fault causes warnings, which can come before its own alert or outlast it.
        began, tolerated = time.monotonic(), {"OtherWarning", *on_the_way} - set(expected)
        yield lambda: self.wait_for_alerts(set(expected), tolerated)
        self.wait_for_alerts(set(), {"OtherWarning"} - set(expected))
        self.assertEqual(self.prometheus.fired_since(began) - tolerated, set(expected))
        self.seen |= {alert.split()[0] for alert in expected}
        print(f"{', '.join(expected)}: {time.monotonic() - began:.0f} s", flush=True)

    def compare_check_level(self, host):
        def agrees():
            (sample,) = self.prometheus.query(f'hasup_check_level{{instance="{host.address}:7401"}}')
            return int(sample["value"][1]) == host.run("hasup check", check=False).returncode

        wait_for("the metric to agree with `hasup check`", agrees)

    def fault_by_commands(self, host, damage, repair, *expected, **options):
        with self.fault(*expected, **options) as wait:
            host.run(damage)
            wait()
            host.run(repair)

    def start_clusters(self, net):
        """Starts a cluster of three nodes with declarations, a single node with backups and a pool, and Prometheus."""
        *self.nodes, monitor = [net.boot(name) for name in ("db1", "db2", "db3", "solo", "monitor")]
        db1, db2, db3, solo = self.nodes

        def prepare(host):
            host.install_hasup()
            host.run(f"mkdir -p {DATA_DIR} && mount -t tmpfs -o size=720m,mode=700 tmpfs {DATA_DIR}")
            host.run(f"chown postgres: {DATA_DIR}; install -d -o nobody /srv/uploads")

        with ThreadPoolExecutor() as pool:
            list(pool.map(prepare, self.nodes))
        db1.run("systemctl mask --now apt-daily.timer apt-daily-upgrade.timer")
        db1.install("unattended-upgrades")
        solo.install("pgbackrest", "pgbouncer")
        solo.run("systemctl disable --now pgbouncer")
        db1.write("/etc/hasup/declared.toml", DECLARED)
        for first in (db1, solo):
            first.run(f"hasup start --host-ip {first.address} --options check_ttl_multiplier=1.5")
        token = db1.output("hasup token create")
        for host in (db2, db3):
            host.write("/run/token", token, "600")
            host.run(f"hasup join {db1.address} --host-ip {host.address} --token-file /run/token")
        solo.run("install -d -o postgres -g postgres -m 700 /srv/backups && hasup backup enable /srv/backups")
        solo.run("hasup pool enable")
        wait_until_healthy([db1, db2, db3])
        self.prometheus = Prometheus(monitor, {"hasup": [db1, db2, db3], "hasup-solo": [solo]})
        wait_for("four targets", lambda: len(self.prometheus.query("count_over_time(hasup_build[1m]) > 10")) == 4)
        self.wait_for_alerts(set())

    def check_dashboard(self):
        dashboard = json.loads((EXAMPLES / "grafana-dashboard.json").read_text())
        self.assertEqual(self.prometheus.get("label/job/values", **{"match[]": "hasup_build"}), ["hasup", "hasup-solo"])
        for panel in dashboard["panels"]:
            job = "hasup-solo" if re.search("backups|pool", panel["title"]) else "hasup"
            for target in panel["targets"]:
                found = self.prometheus.query(target["expr"].replace("$job", job).replace("$__range", "6h"))
                self.assertTrue(found, target["expr"])
                for label in re.findall(r"{{(\w+)}}", target["legendFormat"]):
                    self.assertIn(label, found[0]["metric"], target["expr"])

    def break_machines(self, db1, db2, db3):
        edit = "printf %s '{}' >/etc/hasup/declared.toml; systemctl reload hasup-root"
        different = DECLARED.replace("sleep 1", "sleep 2")
        self.fault_by_commands(db3, edit.format(different), edit.format(DECLARED), "OtherWarning")
        short, long = (REISSUE_CERTIFICATE.format(days=days) for days in (10, 90))
        self.fault_by_commands(db2, short, long, "CertificateExpires")
        fill = f"fallocate -l $(($(df -B1 --output=avail {DATA_DIR} | tail -1) - ({{}} << 20))) {DATA_DIR}/filler"
        self.fault_by_commands(db3, fill.format(68), f"rm {DATA_DIR}/filler", "DiskLow")
        with self.fault("DiskFull db3") as wait:
            db3.run(fill.format(40))
            wait()
            self.compare_check_level(db3)
            db3.run(f"rm {DATA_DIR}/filler")
        self.compare_check_level(db3)
        self.fault_by_commands(db1, "hasup updates enable", "hasup updates disable", "UpdatesNeedAttention")
        flag = "/run/break-service"
        self.fault_by_commands(db2, f"touch {flag}", f"rm {flag}", "DeclaredItemFailed service db2")
        with self.fault("DeclaredItemFailed files db3", "NoRedundancy") as wait:
            db3.run("mount --bind -o ro /srv/uploads /srv/uploads && systemctl restart hasup-root")
            db1.run("runuser -u nobody touch /srv/uploads/new")
            wait()
            db3.run("umount --lazy /srv/uploads && systemctl restart hasup-root")
        with self.fault("DeclaredItemFailed hook db2", "ActiveNodeChanged"):
            db2.run("touch /run/break-hook && hasup switchover db2")
            self.wait_for_alerts({"DeclaredItemFailed hook db2"})
            db2.run("rm /run/break-hook && hasup switchover db1 && hasup switchover db2 && hasup switchover db1")

    def break_availability(self, db1, db2, db3):
        with self.fault("ReplicationLag db3") as wait:
            replay = db3.sql("select pid from pg_stat_activity where backend_type = 'startup'")
            db3.run(f"kill -STOP {replay}")
            db1.sql("select pg_logical_emit_message(true, 'test', ''); select pg_switch_wal();" * 20)
            wait()
            db3.run(f"kill -CONT {replay}")
        with self.fault("NodeNotScraped", "NodeUnreachable db3", "NoRedundancy") as wait:
            db3.unplug()
            wait()
            db3.plug()
        self.fault_by_commands(db1, "hasup pause", "hasup resume", "Paused")
        with self.fault("Paused", "WritesBlocked", on_the_way=["NoRedundancy"]):
            db1.run("hasup pause")
            self.wait_for_alerts({"Paused"})
            for standby in (db2, db3):
                standby.run(f"kill -INT $(head -1 $(find {DATA_DIR} -name postmaster.pid))")
            self.wait_for_alerts({"Paused", "WritesBlocked"})
            db1.run("hasup resume")

        def isolate(host):
            """Cuts the host off from the other nodes, but not from Prometheus."""
            peers = ", ".join(node.address for node in (db1, db2, db3) if node is not host)
            rules = f"chain in {{ type filter hook input priority 0; ip saddr {{ {peers} }} drop; }}"
            host.run("nft -f -", input=f"table ip cut {{\n{rules}\n}}\n")

        with self.fault("NoQuorum", on_the_way=["ActiveNodeChanged", "NoRedundancy", "WritesBlocked"]) as wait:
            for host in (db1, db2, db3):
                isolate(host)
            wait()
            for host in (db1, db2, db3):
                host.run("nft delete table ip cut")
        wait_until_healthy([db1, db2, db3])
        active = active_host([db1, db2, db3])
        active.run("hasup options set minority=active minority_budget=10m")
        expected = ("TwoActiveNodes", "MinorityWrites", f"NodeUnreachable {active.name}", "NoRedundancy")
        began = time.monotonic()
        with self.fault(*expected, on_the_way=["ActiveNodeChanged", "WritesBlocked", "OtherCritical"]) as wait:
            isolate(active)
            wait()
            active.run("nft delete table ip cut")
        # The node's own checks are critical while its PostgreSQL is stopped for the rewind, which can outlast `for`.
        rewind = f'instance="{active.address}:7401", code="check_failing", name=~"postgres_(answers|running)"'
        self.assertEqual(self.prometheus.causes_of_other_critical(began, ignored=rewind), [])

    def break_backups(self, solo):
        backups, archive = (f"$(find /srv/backups -type d -path '*/{name}/*' -prune)" for name in ("backup", "archive"))
        damage, repair = f"chmod 500 {backups}; ! hasup backup now", f"chmod 750 {backups}; hasup backup now"
        self.fault_by_commands(solo, damage, repair, "BackupFailed")
        files = f"$(find {backups} -path '*/bundle/*' -type f -o -name 'pg_control*')"
        damage, repair = f"chmod 0 {files}; ! hasup backup verify", f"chmod 640 {files}; hasup backup verify"
        self.fault_by_commands(solo, damage, repair, "RestoreTestFailed")
        with self.fault("ArchivingFailed") as wait:
            solo.run(f"chmod -R a-w {archive}")
            solo.sql("select pg_logical_emit_message(true, 'test', ''); select pg_switch_wal();")
            wait()
            solo.run(f"chmod -R u+w {archive}")
        with self.fault("ClusterNotScraped") as wait:
            solo.unplug()
            wait()
            solo.plug()

    def break_postgres(self, db1, dsn):
        with self.fault("WeakCommits") as wait:
            db1.sql("alter role app set synchronous_commit = off")
            wait()
            db1.sql("alter role app reset synchronous_commit")
        with self.fault("ConnectionsExhausted") as wait, contextlib.ExitStack() as sessions:

            def is_reported():
                # A connection that hasup holds for a moment is free again afterwards.
                with self.assertRaisesRegex(psycopg2.OperationalError, "connection slots"):
                    while True:
                        sessions.callback(psycopg2.connect(dsn).close)
                return "ConnectionsExhausted" in self.prometheus.firing()

            wait_for("the alert", is_reported, 150)
            wait()

    def break_pool_and_notifications(self, solo):
        damage = "mv /usr/sbin/pgbouncer /root; kill -KILL $(pgrep --exact pgbouncer)"
        self.fault_by_commands(solo, damage, "mv /root/pgbouncer /usr/sbin", "PoolFailed")
        server = self.enterContext(ThreadingHTTPServer((Client.address, 0), Receiver))
        server.status = 503
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        with self.fault("NotificationsFailing") as wait:
            url = f"http://{Client.address}:{server.server_port}/"
            solo.run("hasup notify add heartbeat --every 10s --no-test", input=url)
            wait()
            server.status = 200

    @extended
    def test_example_configuration_scrapes_a_node_and_alerts_while_it_is_paused(self):
        with Network("trixie") as net:
            host = net.boot("db1")
            host.install_hasup()
            host.run(f"hasup start --no-postgres --host-ip {host.address} --options check_ttl_multiplier=3")
            prometheus = Prometheus(host, {"hasup": [host]})

            host.run("hasup pause")
            wait_for("the alert", lambda: "Paused" in prometheus.firing(), 150)
            host.run("hasup resume")
            wait_for("the end of the alert", lambda: "Paused" not in prometheus.firing(), 150)

    def test_each_alert_fires_for_its_cause_and_no_other(self):
        self.seen = set()
        with Network() as net:
            self.start_clusters(net)
            *cluster, solo = self.nodes
            self.check_dashboard()
            self.break_machines(*cluster)
            self.break_postgres(cluster[0], net.dsn(cluster[0]))
            self.break_pool_and_notifications(solo)
            self.break_backups(solo)
            self.break_availability(*cluster)
        self.assertEqual(self.seen | TESTED_WITH_PROMTOOL, set(re.findall(r"alert: Hasup(\w+)", RULES)))
