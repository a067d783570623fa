"""Tests the playbook in examples/ansible. Ansible and the application run on the network's client, and use SSH."""

import contextlib
import http.server
import json
import os
import re
import shlex
import shutil
import subprocess
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hosts import (
    REPOSITORY,
    SUBNET,
    Client,
    Network,
    Writer,
    active_host,
    execute,
    wait_for,
    wait_until_healthy,
    with_machine_network,
)

EXAMPLE = REPOSITORY / "examples/ansible"
FRAMEWORKS = Path(os.environ.get("HASUP_TEST_TOOLS", "/opt/hasup-test-tools")) / "frameworks/bin/python"
JDBC_DRIVER = Path("/usr/share/java/postgresql.jar")
TIMEOUT = 240
# Every secret that the test chooses contains this.
SECRET = "c0nfidential"
SECRETS = rf"{SECRET}|hasup-recovery-[0-9a-f]{{4}}|hasup1-[0-9a-f]{{4}}"
RULES = [f"hostssl app app {SUBNET}.0/24 scram-sha-256", "host all intruder all reject", "host app app all reject"]
DECLARATIONS = f"""
[[service]]
name = "worker"
command = ["/usr/bin/sleep", "infinity"]
user = "nobody"
runs = "active"
environment = {{ KEY = "{SECRET}-key" }}

[[address]]
name = "front"
ip = "{SUBNET}.100/24"

[[files]]
name = "uploads"
path = "/srv/uploads"
owned_by_root = true
"""

DJANGO = """
import time, dj_database_url, django.conf, django.db, django.db.transaction
django.conf.settings.configure(DATABASES={'default': dj_database_url.config()})
django.setup()
while True:
    try:
        with django.db.transaction.atomic(), django.db.connection.cursor() as cursor:
            cursor.execute('insert into visits values (%s) returning host(inet_server_addr())', ['django'])
            server = cursor.fetchone()[0]
        print('written on', server, flush=True)
    except django.db.Error as error:
        print(repr(error), flush=True)
        django.db.connection.close()
    time.sleep(0.05)
"""

JAVA = """
public class Client {
    public static void main(String[] arguments) throws Exception {
        var url = System.getenv("DATABASE_URL");
        for (;; Thread.sleep(200)) {
            try (var connection = java.sql.DriverManager.getConnection(url, null, System.getenv("PGPASSWORD"))) {
                connection.setAutoCommit(false);
                var insert = connection.prepareStatement("insert into visits values (?) returning host(inet_server_addr())");
                for (;; Thread.sleep(50)) {
                    insert.setString(1, "jdbc");
                    var rows = insert.executeQuery();
                    rows.next();
                    var server = rows.getString(1);
                    connection.commit();
                    System.out.println("written on " + server);
                }
            } catch (java.sql.SQLException error) {
                System.out.println(error);
            }
        }
    }
}
"""


class Site:
    """Three machines with only SSH and Python, and an inventory of them. The role can install `packages` there."""

    def __init__(self, network, packages="pgbouncer pgbackrest unattended-upgrades"):
        self.packages = packages
        self.network, self.directory = network, network.directory / "ansible"
        self.directory.mkdir()
        self.key = self.directory / "key"
        execute(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key)])
        self.hosts = [network.boot(f"db{number}") for number in (1, 2, 3)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.prepare, self.hosts))
        self.host_variables = {host.name: {} for host in self.hosts}
        self.variables = {
            "ansible_ssh_private_key_file": str(self.key),
            "ansible_ssh_args": "-F none -o ControlMaster=auto -o ControlPersist=20s -o ServerAliveInterval=10"
            " -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no",
            "hasup_package": str(network.package()),
            "hasup_timeout": TIMEOUT,
            # Longer timeouts, so that a loaded machine causes no failover or election of its own.
            "hasup_options": {"check_ttl_multiplier": 4, "consul_raft_multiplier": 5, "check_fail_fast": False},
        }

    def prepare(self, host):
        host.run("systemctl mask --now apt-daily.timer apt-daily-upgrade.timer")
        host.install("openssh-server", "python3-apt")
        host.write("/root/.ssh/authorized_keys", self.key.with_suffix(".pub").read_text())
        # The hosts reach no mirror, so the role finds its packages in apt's cache.
        download = f"apt-get install -y -qq --download-only {self.packages}"
        execute(with_machine_network(host.command(download, "--mount --pid")), timeout=600)
        host.run("touch /var/lib/apt/lists; mkdir /srv/uploads; systemctl start ssh")

    def command(self, flags, playbook=EXAMPLE / "site.yml"):
        hosts = {host.name: {"ansible_host": host.address} | self.host_variables[host.name] for host in self.hosts}
        inventory = self.directory / "inventory.json"
        inventory.write_text(json.dumps({"hasup": {"hosts": hosts, "vars": self.variables}}))
        settings = f"ANSIBLE_HOME={self.directory} ANSIBLE_SSH_CONTROL_PATH_DIR={self.directory} ANSIBLE_TIMEOUT=60"
        settings += f" ANSIBLE_CONFIG={EXAMPLE}/ansible.cfg ANSIBLE_ROLES_PATH={EXAMPLE}/roles LC_ALL=C.UTF-8"
        settings += " PYTHONDONTWRITEBYTECODE=1"
        return f"exec env {settings} ansible-playbook --inventory {inventory} {playbook} {flags} 2>&1"

    def play(self, flags=""):
        """Runs the playbook, and returns its output."""
        done = self.network.client.run(self.command(flags), check=False, timeout=1500)
        assert done.returncode == 0, done.stdout[-5000:]
        return done.stdout

    def assert_unchanged(self, flags="", hosts=3):
        output = self.play(flags)
        assert re.findall(r" changed=(\d+)", output) == ["0"] * hosts, output

    def assert_refused(self, reason, flags="", **options):
        done = self.network.client.run(self.command(flags, **options), check=False, timeout=1500)
        assert done.returncode and reason in done.stdout, done.stdout

    def interrupt(self, flags, condition):
        """Kills a run of the playbook as soon as `condition` holds."""
        with open(self.directory / "interrupted.log", "w+") as log:
            process = self.network.client.spawn(self.command(flags), stdin=subprocess.DEVNULL, stdout=log)
            wait_for("the moment to interrupt", lambda: process.poll() is not None or condition(), 1500)
            assert process.poll() is None, Path(log.name).read_text()
            os.killpg(process.pid, 9)

    def cluster_ids(self):
        """Returns the id of each host's cluster, or None."""
        identities = [host.run("cat /var/lib/hasup/identity.json", check=False).stdout for host in self.hosts]
        return [json.loads(identity or "{}").get("cluster_id") for identity in identities]


class Program:
    """An application on the client, which connects to the nodes' pools and keeps writing."""

    def __init__(self, site, driver, words):
        host, home = site.hosts[0], site.directory
        authority = home / ".postgresql/root.crt"
        authority.parent.mkdir(exist_ok=True)
        authority.write_text(host.output("cat /var/lib/hasup/tls/ca.crt") + "\n")
        self.url = host.output(f"hasup dsn --pool --portable --no-address --for {driver}")
        url = re.sub(r"sslrootcert=[^&]*", f"sslrootcert={authority}", self.url)
        environment = {"HOME": str(home), "DATABASE_URL": url, "PGPASSWORD": site.variables["hasup_app_password"]}
        self.driver, self.log = driver, home / f"{driver}.log"
        with open(self.log, "w") as log:
            site.network.client.spawn(shlex.join(words), env=os.environ | environment, stdout=log, stderr=log)

    def lines(self):
        return self.log.read_text().split("\n")[:-1]

    def errors(self):
        return [line for line in self.lines() if not line.startswith("written on ")]

    def wait_for_write_on(self, host):
        before = len(self.lines())
        try:
            wait_for(f"{self.driver} to write", lambda: f"written on {host.address}" in self.lines()[before:], TIMEOUT)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.url}\n{self.lines()[-5:]}") from None


@contextlib.contextmanager
def webhook():
    """Yields a URL, and the list of the paths that were requested from its server."""
    paths = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            paths.append(self.path)
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer((Client.address, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://{Client.address}:{server.server_port}", paths
        server.shutdown()


@contextlib.contextmanager
def command_lines(network):
    """Yields a set that collects the command lines of the hosts' processes."""
    found, is_done = set(), threading.Event()

    def collect():
        while not is_done.wait(0.2):
            for directory, _, _ in os.walk(network.cgroup):
                with contextlib.suppress(OSError):
                    for process in Path(directory, "cgroup.procs").read_text().split():
                        found.add(Path(f"/proc/{process}/cmdline").read_text(errors="replace").replace("\0", " "))

    with ThreadPoolExecutor() as pool:
        collector = pool.submit(collect)
        try:
            yield found
        finally:
            is_done.set()
        collector.result()


@unittest.skipUnless(
    shutil.which("ansible-playbook") and shutil.which("java") and JDBC_DRIVER.exists() and FRAMEWORKS.exists(),
    "Ansible, Django or JDBC is not installed; run scripts/setup full",
)
class Playbook(unittest.TestCase):
    def test_cluster_serves_applications_and_replaces_its_first_node_on_debian_12(self):
        # Its PgBouncer is older than 1.21.
        self.check_life_of_cluster("bookworm", ["--network", "--force"])

    def test_cluster_serves_applications_and_replaces_its_first_node_on_debian_13(self):
        self.check_life_of_cluster("trixie", ["--network"])

    def check_life_of_cluster(self, suite, pool_flags):
        with Network(suite) as network, webhook() as (url, requested):
            site = Site(network)
            db1, db2, db3 = hosts = site.hosts
            key_file = site.directory / "recovery.key"
            site.variables |= {
                "hasup_node_settings": {"postgres.listen": ["0.0.0.0"], "tls.names": [f"{SUBNET}.100"]},
                "hasup_declarations": DECLARATIONS,
                "hasup_postgres_settings": {"max_connections": 120, "shared_buffers": "32MB", "jit": False},
                "hasup_access_rules": RULES,
                "hasup_app_password": f"{SECRET}-password",
                "hasup_backup_target": "/srv/share/backups",
                "hasup_recovery_key_file": str(key_file),
                "hasup_pool": True,
                "hasup_pool_flags": pool_flags,
                "hasup_receivers": [{"name": "chat", "arguments": ["webhook"], "secret": f"{url}/{SECRET}"}],
                "hasup_updates": True,
            }
            db1.run("install -d -o postgres -m 700 /srv/share/backups")
            self.play_without_leaks(site)
            self.assertEqual(requested[:3], [f"/{SECRET}"] * 3)
            self.assertEqual(key_file.read_text().split(), [db3.output("hasup backup key")])
            self.assertEqual(key_file.stat().st_mode & 0o777, 0o600)
            self.assert_all_features_on(hosts)
            site.assert_unchanged()
            site.assert_unchanged("--check")

            active_host(hosts).sql("create table visits (driver text); alter table visits owner to app", "app")
            (site.directory / "Client.java").write_text(JAVA)
            java = ["java", f"-Duser.home={site.directory}", "-cp", str(JDBC_DRIVER), f"{site.directory}/Client.java"]
            programs = [Program(site, "django", [str(FRAMEWORKS), "-c", DJANGO]), Program(site, "jdbc", java)]
            for program in programs:
                program.wait_for_write_on(active_host(hosts))
            # The tenth makes the first node active.
            for host in [db2 if active_host(hosts) is db1 else db1, *[db3, db2, db1] * 3]:
                wait_until_healthy(hosts, TIMEOUT)
                db1.run(f"hasup switchover {host.name}")
                for program in programs:
                    program.wait_for_write_on(host)
            self.assertEqual([program.errors() for program in programs], [[], []])

            wait_until_healthy(hosts, TIMEOUT)
            cluster_ids = site.cluster_ids()
            db1.power_off()
            for program in programs:
                program.wait_for_write_on(active_host(hosts))
            site.assert_unchanged("--limit '!db1'", hosts=2)

            db1.wipe()
            site.prepare(db1)
            site.assert_refused("-e hasup_replace=db1")
            self.play_without_leaks(site, "-e hasup_replace=db1")
            self.assertEqual(site.cluster_ids(), cluster_ids)
            self.assert_all_features_on(hosts)
            site.assert_unchanged("-e hasup_replace=db1")
            db1.run("hasup switchover db1")
            for program in programs:
                program.wait_for_write_on(db1)
                written = len(program.lines()) - len(program.errors())
                rows = db1.sql(f"select count(*) from visits where driver = '{program.driver}'", "app")
                self.assertGreaterEqual(int(rows), written)

    def play_without_leaks(self, site, flags=""):
        with command_lines(site.network) as commands:
            output = site.play(f"-vvv --diff {flags}")
        self.assertTrue(any("hasup --json join" in command for command in commands))
        self.assertRegex(site.hosts[1].output("hasup token create"), SECRETS)
        texts = [output, *commands]
        for host in site.hosts:
            texts.append(host.output("journalctl --all"))
            search = "grep -rIsE -D skip \"$(cat)\" /etc /run /tmp /var/tmp /var/log /var/lib/hasup* /root /srv || true"
            texts.append(host.output(f"runuser -u nobody -- sh -c {shlex.quote(search)}", input=SECRETS))
        self.assertEqual([line for text in texts for line in text.splitlines() if re.search(SECRETS, line)], [])

    def assert_all_features_on(self, hosts):
        for host in hosts:
            status = host.status()
            self.assertEqual(sorted(node["name"] for node in status["nodes"]), ["db1", "db2", "db3"])
            self.assertEqual((status["cluster"]["losses_survived"], status["cluster"]["lease_ms"]), (1, 8000))
            self.assertEqual(host.sql("show max_connections; show jit").split(), ["120", "off"])
            self.assertEqual(json.loads(host.output("hasup postgres --json"))["access"], RULES)
            backup = json.loads(host.output("hasup backup status --json"))
            self.assertTrue(backup["last_backup"] and backup["encrypted_with"], backup)
            self.assertEqual(len(json.loads(host.output("hasup updates --json"))["enabled"]), 3)
        active = active_host(hosts)
        wait_for("the service", lambda: active.run("pgrep -u nobody -f 'sleep infinit[y]'"), TIMEOUT)
        wait_for("the address", lambda: f"{SUBNET}.100" in active.output("ip address"), TIMEOUT)
        active.run("date +%N >/srv/uploads/file")
        wait_for("the replicas", lambda: len({host.output("cat /srv/uploads/file") for host in hosts}) == 1, TIMEOUT)

    def test_no_second_cluster_is_started(self):
        with Network("trixie") as network:
            site = Site(network)
            db1, db2, db3 = hosts = site.hosts
            serial = site.directory / "serial.yml"
            serial.write_text((EXAMPLE / "site.yml").read_text() + "  serial: 1\n")

            db3.run("systemctl stop ssh")
            site.assert_refused("db3 cannot be inspected")
            site.assert_refused("db3 is unknown", "--limit db1,db2")
            db3.run("systemctl start ssh")
            site.assert_refused("without --limit and serial", "--limit db1")
            site.assert_refused("without --limit and serial", playbook=serial)
            site.assert_refused("hasup_replace is set", "-e hasup_replace=db1")
            site.play("--check")
            for host in hosts:
                host.run("! command -v hasup")

            # One run is killed while the first node starts, and the next while the others join.
            site.interrupt("", lambda: db1.run("pgrep -f 'hasup --json star[t]' && test -e /var/lib/hasup/node.toml"))
            db1.power_off()
            db1.power_on()
            site.interrupt("", lambda: db2.run("test -e /var/lib/hasup/identity.json && pkill -9 -f 'json joi[n]'"))
            site.play()
            cluster_ids = site.cluster_ids()
            self.assertEqual(cluster_ids, [cluster_ids[0]] * 3)
            self.assertEqual(len({host.output("sha256sum /etc/hasup/root.key") for host in hosts}), 1)

            # The first host is empty, and no daemon responds for the cluster: one is stopped, and one has lost its disk.
            db1.wipe()
            site.prepare(db1)
            for host in (db2, db3):
                host.run("systemctl stop hasup hasup-guard")
            db3.run("mv /var/lib/hasup /var/lib/away")
            site.assert_refused("db3 had a node")
            site.assert_refused("No member has a quorum", "--limit db1 -e hasup_replace=db1")
            db2.run("mv /var/lib/hasup /var/lib/away")
            site.assert_refused("db2 is unclear", "--limit db1")
            self.assertEqual(site.cluster_ids(), [None] * 3)
            for host in (db2, db3):
                host.run("mv -T /var/lib/away /var/lib/hasup")
            site.play("-e hasup_replace=db1")
            self.assertEqual(site.cluster_ids(), cluster_ids)

    def test_changes_and_upgrades_take_turns_and_outlast_an_interruption(self):
        with Network("trixie") as network:
            site = Site(network)
            db1, db2, db3 = hosts = site.hosts
            site.variables |= {"hasup_access_rules": RULES, "hasup_postgres_settings": {"work_mem": "5MB"}}
            site.play()

            site.variables["hasup_node_settings"] = {"postgres.settings.wrok_mem": "6MB"}
            site.assert_refused("wrok_mem")
            db1.run("hasup config check")

            tree, package = site.directory / "package", site.directory / "newer.deb"
            network.client.run(f"""
                dpkg-deb --raw-extract {network.package()} {tree}
                sed -i 's/^Version: .*/&+1/' {tree}/DEBIAN/control
                dpkg-deb -Znone --build {tree} {package}
            """)
            rules = [RULES[1], "host all guest all reject", RULES[0]]
            site.variables |= {
                "hasup_package": str(package),
                "hasup_node_settings": {},
                "hasup_access_rules": rules,
                "hasup_postgres_settings": {"work_mem": None},
                "hasup_declarations": DECLARATIONS,
            }
            former = "ls -l /proc/[0-9]*/exe 2>/dev/null | grep -c 'hasup (deleted)' || true"
            guard = "systemctl show -P InvocationID hasup-guard"
            guards = [host.output(guard) for host in hosts]
            with Writer(network.dsn(db1)) as writer:
                # All packages are new then, and only the running programs show what remains to be done.
                site.interrupt("", lambda: db2.output(guard) != guards[1])
                self.assertNotEqual(db1.output(former), "0")
                site.play()
                for host, before in zip(hosts, guards):
                    self.assertNotEqual(host.output(guard), before)
                    self.assertRegex(host.output("dpkg-query --show hasup"), r"\+1$")
                self.assertEqual(len(writer.servers), 2, "the active node goes last, so one switchover is enough")
                self.assertEqual(json.loads(db3.output("hasup postgres --json"))["access"], rules)
                self.assertNotIn("work_mem", json.loads(db3.output("hasup postgres --json"))["settings"])
                wait_for("the service", lambda: active_host(hosts).run("pgrep -u nobody -f 'sleep infinit[y]'"), TIMEOUT)

                site.variables["hasup_node_settings"] = {"postgres.settings.max_files_per_process": 900}
                site.interrupt("", lambda: all(host.run("grep max_files /etc/hasup/hasup.toml") for host in hosts))
                site.play()
                self.assertEqual([host.sql("show max_files_per_process") for host in hosts], ["900"] * 3)
                writer.wait_for_write()
            writer.assert_nothing_lost()
            site.assert_unchanged()


@unittest.skipUnless(shutil.which("ansible-playbook"), "Ansible is not installed; run scripts/setup full")
class Replicas(unittest.TestCase):
    def test_replica_joins_last_and_counts_as_no_voter(self):
        with Network("trixie") as network:
            site = Site(network)
            db1, db2, _ = site.hosts
            site.host_variables = {
                "db1": {"hasup_zone": "a"},
                "db2": {"hasup_zone": "a", "hasup_replica": True},
                "db3": {"hasup_zone": "b"},
            }
            site.variables["hasup_options"]["durability"] = "two_zones"
            site.play()
            status = db1.status()
            nodes = [(node["name"], node["kind"], node["zone"]) for node in sorted(status["nodes"], key=lambda it: it["id"])]
            self.assertEqual(nodes, [("db1", "data", "a"), ("db3", "data", "b"), ("db2", "replica", "a")])
            self.assertEqual(status["cluster"]["durability"], "two_zones")
            site.assert_unchanged()

            db2.power_off()
            site.host_variables["db3"]["hasup_zone"] = "c"
            site.play("--limit '!db2'")
            wait_for("the new zone", lambda: "c" in [node["zone"] for node in db1.status()["nodes"]], TIMEOUT)
