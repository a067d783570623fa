"""Tests the manual's move from Debian's Patroni to hasup and back, under a steady writer."""

import json
import re
import unittest
from concurrent.futures import ThreadPoolExecutor

from hosts import REPOSITORY, SUBNET, Network, Writer, active_host, wait_for, wait_until_healthy

PAGE = (REPOSITORY / "src/manual/patroni.md").read_text()


def steps(section):
    """Returns the names of the hosts and the script of each block of commands in a section of the page."""
    text = PAGE.split(f"\n## {section}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```sh\n# on (.*?)\n(.*?)```", text, re.DOTALL)
    assert len(blocks) == text.count("```sh"), "a block does not say where it runs"
    return [(names.split(", "), script.replace("10.0.0.", f"{SUBNET}.")) for names, script in blocks]


class Patroni(unittest.TestCase):
    def start_patroni(self, net, loop_wait):
        """Starts Patroni with Debian's default configuration, but synchronous and with `loop_wait`. db1 is the leader."""
        hosts = self.hosts = [net.boot(f"db{number}") for number in (1, 2, 3)]
        self.version = hosts[0].output("ls /usr/lib/postgresql")
        peers = ",".join(f"{host.name}=http://{host.address}:2380" for host in hosts)

        def prepare(host):
            host.run("systemctl mask etcd")
            host.install("patroni", "etcd-server", "python3-etcd")
            host.install_hasup()
            host.write(
                "/etc/default/etcd",
                f"ETCD_NAME={host.name}\nETCD_INITIAL_CLUSTER={peers}\nETCD_ELECTION_TIMEOUT=3000\n"
                f"ETCD_LISTEN_PEER_URLS=http://{host.address}:2380\n"
                f"ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{host.address}:2380\n",
            )
            host.write("/etc/patroni/dcs.yml", "etcd3:\n  host: 127.0.0.1:2379\n")
            host.run(
                rf"""
                systemctl unmask etcd
                systemctl enable --now --no-block etcd
                pg_createconfig_patroni --hostip={host.address} --network={SUBNET}.0/24 {self.version} main
                sed -i -e 's/^# *synchronous_mode: false/    synchronous_mode: true/' \
                    -e 's/loop_wait: 10$/loop_wait: {loop_wait}/' \
                    -e 's/^#\( *- host *all *all \)/\1/' /etc/patroni/{self.version}-main.yml
                """
            )

        with ThreadPoolExecutor() as pool:
            list(pool.map(prepare, hosts))
        for host in hosts:
            host.run(f"systemctl start etcd; systemctl enable --now patroni@{self.version}-main")
            wait_for(f"PostgreSQL on {host.name}", lambda: host.sql("select 1"), 180)
        self.wait_until_patroni_is_healthy()
        hosts[0].sql("create role shop login password 'secret'; create database shop owner shop")
        addresses = ",".join(host.address for host in hosts)
        timeouts = "connect_timeout=2 tcp_user_timeout=5000 keepalives_idle=1 keepalives_interval=1"
        return f"host={addresses} user=shop password=secret target_session_attrs=read-write {timeouts}"

    def wait_until_patroni_is_healthy(self):
        def roles():
            members = json.loads(self.hosts[0].output(f"curl -sf http://{SUBNET}.1:8008/cluster"))["members"]
            return sorted(member["role"] for member in members if member["state"] in ("running", "streaming"))

        wait_for("a healthy Patroni cluster", lambda: roles() == ["leader", "replica", "sync_standby"], 240)

    def for_version(self, script):
        return re.sub(r"\b15(?=[-/ ]main)", self.version, script)

    def run_step(self, names, script):
        for host in (host for host in self.hosts if host.name in names):
            if "--token-file" in script:
                host.write("/root/hasup.token", self.hosts[0].output("cat /root/hasup.token"), "600")
            host.run(self.for_version(script))

    def assert_refused(self, script, *reasons):
        started = self.hosts[0].sql("select pg_postmaster_start_time()")
        refusal = self.hosts[0].run(self.for_version(script), check=False)
        self.assertEqual(refusal.returncode, 3, refusal.stderr)
        problems = re.findall(r"^  - (.*)", refusal.stderr, re.MULTILINE)
        self.assertEqual(len(problems), len(reasons), refusal.stderr)
        for reason, problem in zip(reasons, problems):
            self.assertIn(reason, problem)
        self.assertEqual(self.hosts[0].sql("select pg_postmaster_start_time()"), started)

    def report_pause(self, what, writer, since):
        writer.wait_for_write()
        gaps = sorted(writer.gaps()[since:])
        print(f"\n{what}: writes paused for {gaps[-1]:.1f} s; the next longest gap was {gaps[-2]:.1f} s", flush=True)

    def restart_fail_over_and_try_wrong_node(self, writer):
        db1, _, db3 = self.hosts
        # Patroni had this setting on PostgreSQL's command line.
        db1.run("hasup postgres set max_connections=123; hasup postgres restart")
        self.assertEqual([host.sql("show max_connections") for host in self.hosts], ["123"] * 3)
        wait_until_healthy(self.hosts)

        # The move back must also work after a failover, and Patroni must not return with a reboot.
        if active_host(self.hosts) is not db1:
            db1.run("hasup switchover db1")
            wait_until_healthy(self.hosts)
        db1.power_off()
        writer.wait_for_write()
        db1.power_on()
        wait_until_healthy(self.hosts)
        db1.run("! pgrep -x patroni")

        # The steps that would delete the last copy stop on a node whose database was not adopted.
        check, _, give_back, *_ = steps("Move back")
        for _, script in (check, give_back):
            self.assertEqual(db3.run(self.for_version(script), check=False).returncode, 1)
        db3.sql("select 1")
        wait_until_healthy(self.hosts)

    def moves_to_hasup_and_back(self, suite, is_short=False):
        with Network(suite) as net, Writer(self.start_patroni(net, loop_wait=3 if is_short else 10)) as writer:
            db1, db2, db3 = self.hosts
            pause, stop, adopt, *rest = steps("Move")
            self.assert_refused(adopt[1], "is not paused", "Patroni runs on this machine", "at the next boot")
            since = len(writer.gaps())
            self.run_step(*pause)
            self.assert_refused(adopt[1], "Patroni runs on this machine", "at the next boot")
            self.run_step(*stop)
            for host in self.hosts:
                host.write("/etc/hasup/hasup.toml", 'balancer_listen = ["0.0.0.0:8008"]\n')
            # The short form runs on a busy machine, where the default lease could expire.
            lease = "--options check_ttl_multiplier=3 " if is_short else ""
            self.run_step(adopt[0], adopt[1].replace("hasup start ", f"hasup start {lease}"))
            old_replicas = "select count(*) from pg_stat_replication where state = 'streaming'"
            wait_for("the old replicas to stream", lambda: db1.sql(old_replicas) == "2")
            for step in rest:
                self.run_step(*step)
            wait_until_healthy(self.hosts)
            self.report_pause(f"from Patroni to hasup on {suite}", writer, since)
            writer.assert_nothing_lost()
            for host, path in zip(self.hosts, ("primary", "replica", "replica")):
                wait_for(f"/{path} on Patroni's port", lambda: db1.run(f"curl -sf http://{host.address}:8008/{path}"))
            foreign_slots = "select slot_name from pg_replication_slots where slot_name !~ '^hasup_'"
            wait_for("Patroni's slots to go", lambda: not any(host.sql(foreign_slots) for host in self.hosts))

            if not is_short:
                self.restart_fail_over_and_try_wrong_node(writer)
            db1.run("hasup switchover db2")
            wait_until_healthy(self.hosts)

            since = len(writer.gaps())
            for step in steps("Move back"):
                self.run_step(*step)
            self.wait_until_patroni_is_healthy()
            self.report_pause(f"back to Patroni on {suite}", writer, since)
            self.assertEqual(db1.sql("select count(*) from pg_replication_slots where slot_name ~ '^hasup'"), "0")

            db1.run(f"systemctl stop patroni@{self.version}-main")
            writer.wait_for_write(120)
            self.assertIn(writer.servers[-1], (db2.address, db3.address))
            writer.assert_nothing_lost()

    def test_debian_12(self):
        self.moves_to_hasup_and_back("bookworm")

    def test_debian_13(self):
        self.moves_to_hasup_and_back("trixie", is_short=True)
