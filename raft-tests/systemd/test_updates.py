"""Tests system updates and reboots of one node at a time, with Debian's unattended-upgrades and a local repository."""

import json
import re
import unittest
from concurrent.futures import ThreadPoolExecutor

from hosts import Network, Writer, active_host, wait_for, wait_until_healthy
from tiers import extended

# Publishes a version of the package `probe`, whose postinst notes the time and the node's status.
PUBLISH = r"""
    package=$(mktemp -d)
    mkdir -p "$package/DEBIAN" /srv/repository
    printf 'Package: probe\nVersion: %s\nArchitecture: all\nMaintainer: nobody\nDescription: test\n' "$version" \
        >"$package/DEBIAN/control"
    {
        echo '#!/bin/sh -e'
        echo "date +%s.%N >/root/installed-$version; hasup status --json >/root/status-$version || true"
        cat
    } >"$package/DEBIAN/postinst"
    chmod 755 "$package" "$package/DEBIAN" "$package/DEBIAN/postinst"
    cd /srv/repository
    dpkg-deb --build "$package" probe.deb
    digest() { sha256sum <"$1" | cut -c -64; }
    dpkg-deb --field probe.deb >Packages
    printf 'Filename: ./probe.deb\nSize: %s\nSHA256: %s\n' "$(stat -c %s probe.deb)" "$(digest probe.deb)" >>Packages
    printf 'Origin: test\nDate: %s\nSHA256:\n %s %s Packages\n' \
        "$(date -Ru)" "$(digest Packages)" "$(stat -c %s Packages)" >Release
    rm -rf /var/lib/apt/lists/*
    apt-get update -qq
"""
NEEDS_REBOOT = "touch /run/reboot-required"
# Replaces PostgreSQL's program and restarts hasup's daemon, as their packages do.
REPLACES_PROGRAMS = """
    cd /usr/lib/postgresql/*/bin && cp -p postgres postgres.new && mv postgres.new postgres
    systemctl restart hasup
"""
WAITS_FOR_TEST = "until [ -e /run/proceed ]; do sleep 0.2; done"
LONG_LEASE = "--options check_ttl_multiplier=2"


def on_all(hosts, work):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(work, hosts))


def configure(host, **settings):
    lines = [f'Unattended-Upgrade::{name.replace("_", "-")} "{value}";\n' for name, value in settings.items()]
    host.write("/etc/apt/apt.conf.d/99test", "".join(lines))


def publish(host, version, script=""):
    host.run(f"version={version}\n{PUBLISH}", input=script + "\n")


def prepare(host):
    host.run("systemctl mask --now apt-daily.timer apt-daily-upgrade.timer")
    host.install("unattended-upgrades")
    host.run("rm -f /etc/apt/sources.list.d/*")
    host.write("/etc/apt/sources.list", "deb [trusted=yes] copy:/srv/repository ./\n")
    host.write("/etc/apt/apt.conf", 'Unattended-Upgrade::Origins-Pattern { "origin=test"; };\n')
    publish(host, 1)
    host.run("apt-get install -y -qq probe && hasup updates enable")


def start_job(host):
    host.run("rm -f /var/lib/apt/periodic/upgrade-stamp; systemctl start --no-block apt-daily-upgrade")


def wait_for_job(host):
    wait_for("the job", lambda: not host.output("systemctl list-jobs --no-legend apt-daily-upgrade.service"), 240)


def run_job(host):
    start_job(host)
    wait_for_job(host)


def version(host):
    return int(host.output("dpkg-query --show --showformat='${Version}' probe"))


def updates(host):
    return json.loads(host.output("hasup updates --json"))


def holder(host):
    return (updates(host)["lock"] or {}).get("node")


def check(host):
    return host.run("hasup check", check=False).stdout


def wait_until_free(hosts):
    wait_until_healthy(hosts, 240)
    wait_for("the release of the lock", lambda: all(not holder(host) for host in hosts), 120)


def lock_history(host):
    return re.findall(r"(\w+) (takes|releases) the update lock", host.output("hasup history --limit 200"))


class Updates(unittest.TestCase):
    def assert_installed_under_lock(self, host, number):
        seen = json.loads(host.output(f"cat /root/status-{number}"))
        self.assertEqual(seen["updates"]["lock"]["node"], host.name)
        others = [node["state"] for node in seen["nodes"] if node["name"] != host.name]
        self.assertEqual(sorted(others), ["active", "standby"])

    def all_nodes_are_due_at_once(self, suite, starts_with_idle_job=True):
        with Network(suite) as net:
            hosts = net.cluster(LONG_LEASE)
            on_all(hosts, prepare)
            with Writer(net.dsn(hosts[0])) as writer:
                if starts_with_idle_job:
                    on_all(hosts, run_job)
                    for host in hosts:
                        host.run("test -e /var/lib/apt/periodic/upgrade-stamp")
                    self.assertEqual((len(writer.servers), lock_history(hosts[0])), (1, []), "nothing was due")

                for host in hosts:
                    configure(host, Automatic_Reboot="true")
                    publish(host, 2, NEEDS_REBOOT)
                on_all(hosts, start_job)
                wait_for("three reboots", lambda: all(host.boots == 2 for host in hosts), 400)
                wait_until_free(hosts)
                writer.wait_for_write()
            for host in hosts:
                self.assertEqual((version(host), host.boots), (2, 2))
                self.assert_installed_under_lock(host, 2)
                wait_for("a clean check", lambda: host.run("hasup check"))
            order = sorted(hosts, key=lambda host: float(host.output("cat /root/installed-2")))
            turns = [(host.name, verb) for host in order for verb in ("takes", "releases")]
            wait_for("the last release in the history", lambda: len(lock_history(hosts[0])) >= len(turns))
            self.assertEqual(lock_history(hosts[0]), turns)
            print(f"\n{len(writer.servers) - 1} switchovers, longest write gap {max(writer.gaps()):.1f} s", flush=True)
            self.assertIn(len(writer.servers) - 1, (1, 2, 3), writer.servers)
            writer.assert_nothing_lost()

    def test_all_nodes_are_due_at_once_on_debian_12(self):
        self.all_nodes_are_due_at_once("bookworm")

    @extended
    def test_all_nodes_are_due_at_once_on_debian_13(self):
        self.all_nodes_are_due_at_once("trixie", starts_with_idle_job=False)

    def test_postponed_failed_and_interrupted_updates(self):
        with Network() as net:
            hosts = db1, db2, db3 = net.cluster(LONG_LEASE)
            prepare(db1)
            self.assertIn("system updates on db2, db3 do not take the update lock", check(db1))
            on_all(hosts[1:], prepare)

            # A degraded cluster postpones the job, but not the operator's apt.
            db3.run("systemctl stop hasup")
            publish(db2, 2)
            start_job(db2)
            wait_for("the warning", lambda: "the system update of db2 has been postponed" in check(db1), 120)
            self.assertEqual(version(db2), 1)
            db2.run("apt-get install -y -qq probe")
            self.assertEqual((version(db2), holder(db1)), (2, None))
            refused = db1.run("hasup reboot --wait 0", check=False)
            self.assertIn("The reboot was not started: db3 is unreachable", refused.stderr)

            # The job goes on by itself, and a failure keeps the lock.
            publish(db2, 3, "test -e /root/repaired")
            db3.run("systemctl start hasup")
            wait_for("the failure", lambda: "update of db2 failed: probe is half-configured" in check(db1), 120)
            publish(db3, 3, REPLACES_PROGRAMS)
            started = db3.sql("select pg_postmaster_start_time()")
            start_job(db3)
            wait_for("db3 to queue", lambda: "db2 holds the update lock" in db1.output("hasup updates"), 120)
            for command in ("switchover db2", "postgres restart --all"):
                self.assertIn("db2 holds the update lock", db1.run(f"hasup {command}", check=False).stderr)
            self.assertEqual(db1.run("runuser -u postgres hasup updates release", check=False).returncode, 3)
            self.assertEqual(version(db3), 1)
            db2.run("touch /root/repaired && dpkg --configure -a")
            db1.run("hasup updates release")
            wait_for_job(db3)
            wait_until_free(hosts)
            self.assert_installed_under_lock(db3, 3)
            self.assertNotEqual(db3.sql("select pg_postmaster_start_time()"), started)
            self.assertIn("HASUP OK", check(db1))

            # The holder has the highest priority, and is passed over all the same.
            db1.run("hasup nodes set db2 priority=1000")
            publish(db2, 4, WAITS_FOR_TEST)
            start_job(db2)
            wait_for("the installation", lambda: db2.run("test -s /root/status-4"), 120)
            db1.power_off()
            self.assertEqual(active_host(hosts).name, "db3")
            db1.power_on()

            db2.power_off()
            db2.power_on()
            wait_for("the failure", lambda: "the machine restarted during the installation" in check(db3))
            # Debian's job does nothing while dpkg is interrupted.
            db2.run("touch /run/proceed && dpkg --configure -a")
            run_job(db2)
            wait_until_free(hosts)
            self.assertEqual(db2.output("dpkg-query --show --showformat='${db:Status-Status}' probe"), "installed")

            # The job installs nothing if it does not find the hook's script.
            publish(db1, 5)
            db1.run("rm /etc/hasup/updates/unattended-upgrade")
            run_job(db1)
            self.assertEqual(version(db1), 1)
            db1.run("hasup updates disable")
            before = lock_history(db1)
            run_job(db1)
            self.assertEqual((version(db1), lock_history(db1)), (5, before))
            configure(db1, InstallOnShutdown="true")
            self.assertIn("InstallOnShutdown", db1.run("hasup updates enable", check=False).stderr)

            # The lock of a removed node is released.
            publish(db2, 6, "false")
            run_job(db2)
            self.assertEqual(holder(db3), "db2")
            db2.power_off()
            db3.run("hasup nodes remove db2")
            wait_for("the release", lambda: "the update lock is released" in db3.output("hasup history"))

    def test_job_that_is_stopped_fails_or_meets_other_work(self):
        with Network() as net:
            hosts = db1, db2, db3 = net.cluster(LONG_LEASE)
            on_all(hosts, lambda host: host.install("pgbouncer"))
            on_all(hosts, prepare)
            on_all(hosts, lambda host: host.run("systemctl disable --now pgbouncer"))
            db1.run("hasup pool enable")

            def log(host):
                return host.output("journalctl -t apt.systemd.daily")

            # A broken pool postpones the job, stopping the unit cancels it, and a reboot does not make up for it.
            db3.run("mv /usr/sbin/pgbouncer /root; kill -KILL $(pgrep --exact pgbouncer)")
            wait_for("the pool's warning", lambda: "the pool on db3" in check(db2))
            publish(db2, 2)
            start_job(db2)
            wait_for("the wait", lambda: "waiting: the pool on db3" in log(db2), 120)
            db2.run("systemctl stop apt-daily-upgrade")
            wait_for("the job to end", lambda: db2.run("! pgrep -f 'hasup update[s] run'"))
            self.assertEqual(db2.run("hasup reboot --wait 0", check=False).returncode, 3)
            self.assertEqual([work["purpose"] for work in updates(db1)["waiting"]], ["upgrade"])

            # The job waits for the operator's apt, and does not take its packages for damaged.
            start_job(db2)
            wait_for("the second wait", lambda: log(db2).count("waiting: the pool on db3") == 2, 120)
            publish(db2, 3, WAITS_FOR_TEST)
            db2.run("systemd-run apt-get install -y -qq probe")
            wait_for("the installation", lambda: db2.run("test -s /root/status-3"), 120)
            db3.run("mv /root/pgbouncer /usr/sbin")
            wait_for("the pool", lambda: "the pool on db3" not in db2.output("hasup pool status"))
            wait_for("the wait for apt", lambda: "waiting: apt or dpkg is running" in log(db2))
            self.assertEqual(lock_history(db1), [])
            db2.run("touch /run/proceed")
            wait_for_job(db2)
            wait_until_free(hosts)

            # A job with nothing to install restarts a PostgreSQL that was replaced before.
            started = db2.sql("select pg_postmaster_start_time()")
            db2.run("cd /usr/lib/postgresql/*/bin && cp -p postgres postgres.new && mv postgres.new postgres")
            run_job(db2)
            wait_until_free(hosts)
            self.assertNotEqual(db2.sql("select pg_postmaster_start_time()"), started)
            self.assertEqual(lock_history(db1), [("db2", "takes"), ("db2", "releases")] * 2)
            self.assertIn("HASUP OK", check(db2))

            # A killed job keeps the lock, also through a reboot.
            db2.run("rm /run/proceed")
            publish(db2, 4, WAITS_FOR_TEST)
            start_job(db2)
            wait_for("the installation", lambda: db2.run("test -s /root/status-4"), 120)
            db2.run("systemctl kill --signal KILL apt-daily-upgrade")
            wait_for("the failure", lambda: "update of db2 failed: probe is half-configured" in check(db1))
            db2.run("touch /run/proceed && dpkg --configure -a && hasup updates release")

            # A package that dpkg rolls back is reported.
            publish(db2, 5)
            db2.run("printf '#!/bin/sh\nexit 1\n' >/var/lib/dpkg/info/probe.prerm; chmod +x /var/lib/dpkg/info/probe.prerm")
            run_job(db2)
            wait_for("the warning", lambda: "the last upgrade job on db2 did not complete" in check(db2))
            db2.run("rm /var/lib/dpkg/info/probe.prerm")
            run_job(db2)
            wait_for("the end of the warning", lambda: "HASUP OK" in check(db2))

            # A job that never reaches the daemon is reported.
            db2.run("touch /etc/hasup/hasup.toml; cp /etc/hasup/hasup.toml /root; echo '[typo' >>/etc/hasup/hasup.toml")
            self.assertIn("The hook is removed", db2.run("hasup updates disable", check=False).stderr)
            db2.run("cp /root/hasup.toml /etc/hasup; hasup updates enable; echo '[typo' >>/etc/hasup/hasup.toml")
            run_job(db2)
            db2.run("cp /root/hasup.toml /etc/hasup")
            wait_for("the warning", lambda: "the last upgrade job on db2 did not complete" in check(db2))
            run_job(db2)
            wait_for("the end of the warning", lambda: "HASUP OK" in check(db2))

            # A removed machine still gets its updates.
            db3.unplug()
            wait_for("the removal", lambda: db1.run("hasup nodes remove db3"))
            db3.plug()
            wait_for("db3 to learn of it", lambda: db3.status().get("writes_blocked", {}).get("reason") == "removed")
            publish(db3, 2)
            run_job(db3)
            self.assertEqual(version(db3), 2)

    def test_planned_reboots_take_turns_without_postgres(self):
        with Network() as net:
            hosts = net.cluster(f"--no-postgres {LONG_LEASE}")
            on_all(hosts, prepare)
            for host in hosts:
                configure(host, Automatic_Reboot="true", Automatic_Reboot_Time="+600")
                publish(host, 2, NEEDS_REBOOT)
            on_all(hosts, run_job)
            wait_until_free(hosts)
            for host in hosts:
                self.assert_installed_under_lock(host, 2)
                host.run("systemctl is-active hasup-reboot.timer; test ! -e /run/systemd/shutdown/scheduled")
                self.assertEqual(host.boots, 1)
            on_all(hosts, lambda host: host.run("systemctl start --no-block hasup-reboot.service", check=False))
            wait_for("three reboots", lambda: all(host.boots == 2 for host in hosts), 300)
            wait_until_free(hosts)
            self.assertEqual([verb for _, verb in lock_history(hosts[0])], ["takes", "releases"] * 6)

    def test_nodes_that_rejoin_still_take_the_lock(self):
        with Network() as net:
            hosts = net.cluster(LONG_LEASE)
            on_all(hosts, prepare)
            survivor = active_host(hosts)
            lost = [host for host in hosts if host is not survivor]
            for host in lost:
                host.power_off()
            wait_for("the loss of quorum", lambda: not survivor.status()["cluster"]["majority"])
            survivor.run(f"hasup recover --off {','.join(host.name for host in lost)}")
            for host in lost:
                host.power_on()
            wait_until_healthy(hosts, 240)
            wait_for("all nodes to take the lock", lambda: len(updates(survivor)["enabled"]) == len(hosts))
            self.assertNotIn("update lock", check(survivor))

    def test_reboot_of_one_node_two_nodes_and_a_witness(self):
        with Network() as net:
            db1, db2, witness = hosts = [net.boot(name) for name in ("db1", "db2", "witness")]
            on_all(hosts, lambda host: host.install_hasup())
            db1.run(f"hasup start --host-ip {db1.address} {LONG_LEASE}")
            token = db1.output("hasup token create")

            def join(host, flags=""):
                host.write("/run/token", token, "600")
                host.run(f"hasup join {db1.address} --host-ip {host.address} --token-file /run/token {flags}")

            def reboot(host):
                boots = host.boots
                ordered = host.run("hasup reboot", check=False)
                self.assertNotEqual(ordered.returncode, 3, ordered.stderr)
                wait_for("the reboot", lambda: host.boots > boots, 120)
                wait_for("the release", lambda: lock_history(host)[-1:] == [(host.name, "releases")], 120)

            for command in ("runuser -u postgres hasup reboot", f"hasup reboot --target {db1.address}"):
                self.assertIn("Only root on the node itself", db1.run(command, check=False).stderr)
            over_tcp = db1.output(
                "sed 's/^/Authorization: Bearer /' /var/lib/hasup/api.token | curl -s -H @- --cacert "
                f"/var/lib/hasup/tls/ca.crt -X DELETE https://{db1.address}:7401/v1/updates/lock"
            )
            self.assertIn("only on a member itself", over_tcp)
            db1.run("hasup pause")
            self.assertIn("the cluster is paused", db1.run("hasup reboot --wait 0", check=False).stderr)
            db1.run("hasup resume")
            self.assertEqual((db1.boots, updates(db1)["waiting"]), (1, []))
            reboot(db1)

            join(db2)
            with Writer(net.dsn(db1)) as writer:
                reboot(db1)
                writer.wait_for_write()
                self.assertEqual(writer.servers, [db1.address, db2.address])
                join(witness, "--witness")
                wait_until_healthy(hosts)
                reboot(witness)
                reboot(db2)
                writer.wait_for_write()
            self.assertEqual(writer.servers, [db1.address, db2.address, db1.address])
            writer.assert_nothing_lost()
