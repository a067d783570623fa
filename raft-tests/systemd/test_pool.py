"""Tests of `hasup pool` with Debian's PgBouncer: 1.18 on Debian 12, and 1.24 on Debian 13.

The tests of a class share one cluster, and each leaves it healthy.
"""

import contextlib
import json
import socket
import subprocess
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import psycopg2

from hosts import SUBNET, Client, Network, Writer, active_host, enter_network, wait_for, wait_until_healthy
from tiers import extended

POOL = "/var/lib/hasup/pool"
PGBOUNCER = f"pgrep -f '^/usr/sbin/pgbouncer {POOL}'"
DAEMON = "systemctl show -P MainPID hasup"
# A longer lease, so that a loaded machine causes no failover of its own.
START_FLAGS = "--options check_ttl_multiplier=4"


@contextlib.contextmanager
def on(host):
    """Makes connections, and threads that are started meanwhile, use the host's loopback interface."""
    with open("/proc/thread-self/ns/net") as own, open(host.namespace.path) as other:
        enter_network(other.fileno())
        try:
            yield
        finally:
            enter_network(own.fileno())


def connect(host, user, password, database="app", port=6434):
    with on(host):
        connection = psycopg2.connect(
            host="127.0.0.1", port=port, user=user, password=password, dbname=database, connect_timeout=30
        )
    connection.autocommit = True
    return connection


def value(connection, statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def login_error(host, user, password, database="app", port=6434):
    """Returns the reason why a login and a query fail, or None."""
    try:
        with contextlib.closing(connect(host, user, password, database, port)) as connection:
            value(connection, "select 1")
    except psycopg2.Error as error:
        return str(error)
    return None


def is_admitted(address, port, user, password, database="app", **options):
    """Returns whether the client's machine can log in and run a query."""
    try:
        connection = psycopg2.connect(
            host=address, port=port, user=user, password=password, dbname=database, connect_timeout=10, **options
        )
        with contextlib.closing(connection):
            return value(connection, "select 1") == 1
    except psycopg2.OperationalError:
        return False


def pools(host):
    return json.loads(host.output("hasup pool status --json"))


def pool_state(host):
    return host.status()["pool"]["nodes"][0]["state"]


def pool_warnings(host):
    return [warning for warning in host.status()["cluster"]["warnings"] if "pool" in warning]


def api(host, path, options=""):
    token = '-H @<(echo "Authorization: Bearer $(cat /var/lib/hasup/api.token)")'
    return host.output(f"curl -sSf --cacert /var/lib/hasup/tls/ca.crt {token} {options} https://{host.address}:7401{path}")


def metric(host, name):
    page = api(host, "/metrics")
    return next((int(line.split()[1]) for line in page.splitlines() if line.startswith(f"{name} ")), None)


class PoolCluster(unittest.TestCase):
    suite = "bookworm"

    @classmethod
    def setUpClass(cls):
        cls.net = cls.enterClassContext(Network(cls.suite))
        cls.hosts = cls.net.cluster(START_FLAGS)
        cls.password = cls.hosts[0].output("cat /var/lib/hasup/postgres/app.password")
        cls.refusals = [cls.hosts[0].run("hasup pool enable", check=False)]
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda host: host.install("pgbouncer"), cls.hosts))
        for host in cls.hosts[:2]:
            host.run("systemctl disable --now pgbouncer")
        cls.refusals.append(cls.hosts[0].run("hasup pool enable", check=False))
        cls.hosts[2].run("systemctl disable --now pgbouncer")
        cls.enabled = cls.hosts[1].output("hasup pool enable")

    def setUp(self):
        self.settle()

    def settle(self):
        wait_until_healthy(self.hosts)
        wait_for("working pools", lambda: all(node["state"] == "running" for node in pools(self.hosts[0])["nodes"]))
        self.active = active_host(self.hosts)
        # Tests stop the daemon of `standby`, which must not cause an election.
        leader = self.active.status()["raft_leader"]
        others = (host for host in self.hosts if host is not self.active)
        self.standby, self.other = sorted(others, key=lambda host: host.name == leader)

    def sql(self, statement, database="postgres"):
        return self.active.sql(statement, database)

    def end_server_connections(self, role):
        """Ends the sessions of `role`, and waits until the pool of `standby` knows. An earlier query would fail at once."""
        self.sql(f"select pg_terminate_backend(pid, 5000) from pg_stat_activity where usename = '{role}'")
        servers = f"cd /; runuser -u postgres -- psql -XAt -h {POOL} -p 6434 -U pgbouncer -c 'show servers' pgbouncer"
        wait_for("the pool to notice", lambda: f"|{role}|" not in self.standby.output(servers))

    def app(self, host):
        connection = connect(host, "app", self.password)
        self.addCleanup(connection.close)
        return connection

    @contextlib.contextmanager
    def writer(self, host):
        """Writes through the host's pool, and checks afterwards that no row is missing or doubled."""
        dsn = f"host=127.0.0.1 port=6434 user=app dbname=app password={self.password}"
        with on(host):
            with Writer(dsn, f"written_{time.monotonic_ns()}") as writer:
                yield writer
                writer.wait_for_write()
            writer.assert_nothing_lost()

    @contextlib.contextmanager
    def switchover_held_by_a_transaction(self):
        """Starts a switchover, and yields once the pools have paused for a transaction on the active node's pool."""
        holder = self.app(self.active)
        value(holder, "begin; select 1")
        with ThreadPoolExecutor() as threads:
            switched = threads.submit(self.active.run, f"hasup switchover --to {self.other.name}", check=False)
            wait_for("the pause", lambda: pool_state(self.standby) == "paused" or switched.done())
            self.assertFalse(switched.done() and switched.result(), "the switchover ended without a pause")
            yield holder, switched


class EveryVersion:
    """The tests that run with each version of PgBouncer."""

    def test_enable_names_what_is_missing(self):
        missing, unit = self.refusals
        self.assertTrue(missing.returncode and unit.returncode)
        self.assertIn("db2: PgBouncer is not installed", missing.stderr)
        self.assertRegex(unit.stderr, "db3: .*`systemctl disable --now pgbouncer.service`")
        self.assertNotIn("db1", unit.stderr)
        self.assertEqual("prepared statements off" in self.enabled, self.suite == "bookworm", self.enabled)

    def switch_over_under_pgbench(self, rounds):
        self.standby.run('pgbench -iq -s 1 "$(hasup dsn --local)"')
        mode = "extended" if self.suite == "bookworm" else "prepared"
        # pgbench exits with status 2 at the first error of a client. SIGALRM ends it regularly.
        script = f'exec pgbench -n -N -c 10 -R 30 -T 3600 -M {mode} "$(hasup dsn --pool)"'
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        runs = [subprocess.Popen(host.command(script), **options) for host in self.hosts]
        count = "select count(*) from pgbench_history"
        wait_for("all clients", lambda: all(node["clients"] >= 10 for node in pools(self.active)["nodes"]))
        for _ in range(rounds):
            before = self.active
            self.standby.run("hasup switchover")
            self.settle()
            self.assertIsNot(self.active, before)
            written = int(self.sql(count, "app"))
            wait_for("more transactions", lambda: int(self.sql(count, "app")) > written + 30)
        processed = 0
        for host, run in zip(self.hosts, runs):
            host.run("pkill -ALRM -x pgbench", check=False)
            output = run.communicate(timeout=60)[0]
            self.assertEqual(run.returncode, 0, output)
            self.assertIn("number of failed transactions: 0 ", output)
            processed += int(output.split("actually processed: ")[1].split()[0])
        self.assertEqual(int(self.sql(count, "app")), processed)

    def test_power_losses_fail_only_the_transaction_in_flight(self):
        for _ in range(2):
            lost, idle = self.active, [self.app(self.standby) for _ in range(4)]
            # Leave the pool with several idle server connections.
            for statement in ("begin; select 1", "commit"):
                for connection in idle:
                    value(connection, statement)
            with self.writer(self.other) as writer:
                lost.power_off()
                successor = active_host(self.hosts)
                began = time.monotonic()
                for connection in idle:
                    self.assertEqual(value(connection, "begin; select host(inet_server_addr())"), successor.address)
                # PgBouncer's default for server_login_retry is 15 s.
                self.assertLess(time.monotonic() - began, 5)
                for connection in idle:
                    value(connection, "commit")
            self.assertLessEqual(len(writer.errors), 1, writer.errors)
            lost.power_on()
            booted = time.monotonic()
            self.settle()
            self.assertIsNone(login_error(lost, "app", self.password))
            self.assertLess(time.monotonic() - booted, 55, "the relay left port 6432 to Debian's PgBouncer")

    def test_new_roles_passwords_and_databases_work_at_once(self):
        process = self.standby.output(PGBOUNCER)
        self.sql("""create role "sh'op" login createdb password 'one'""")
        self.assertRegex(self.sql("select rolpassword from pg_authid where rolname = 'sh''op'"), "^SCRAM-SHA-256")
        self.assertIsNone(login_error(self.standby, "sh'op", "one"))
        self.sql("""alter role "sh'op" password 'two'""")
        self.assertIn("authentication failed", login_error(self.standby, "sh'op", "one"))
        self.assertIsNone(login_error(self.standby, "sh'op", "two"))
        self.sql("set password_encryption = md5; create role older login password 'old'")
        self.assertIsNone(login_error(self.standby, "older", "old"))

        self.assertIsNotNone(login_error(self.standby, "sh'op", "two", "template1"))
        with contextlib.closing(connect(self.standby, "sh'op", "two")) as owner:
            value(owner, "create database copied")
            self.assertIsNone(login_error(self.standby, "sh'op", "two", "copied"))
            value(owner, 'create database "bare; one" template template0')
            value(owner, 'revoke connect on database "bare; one" from public')
        wait_for("a login", lambda: login_error(self.standby, "sh'op", "two", "bare; one") is None, 20)
        self.assertEqual(self.standby.output(PGBOUNCER), process)
        self.assertNotIn("hasup_pool", self.active.output("cd /; runuser -u postgres -- pg_dump copied"))
        self.sql('drop database copied with (force); drop database "bare; one" with (force)')

    def test_new_clients_get_changed_settings(self):
        def setting(name):
            with contextlib.closing(connect(self.standby, "traveller", "secret")) as client:
                return value(client, f"show {name}")

        self.sql("create role traveller login password 'secret'")
        self.assertNotIn("Tokyo", setting("timezone"))
        self.active.run("hasup postgres set timezone=Asia/Tokyo")
        wait_for("the server's setting", lambda: setting("timezone") == "Asia/Tokyo", 15)
        self.sql("alter role traveller set datestyle = 'ISO, DMY'")
        wait_for("the role's setting", lambda: setting("datestyle") == "ISO, DMY", 15)
        self.sql("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'traveller'")
        wait_for("a new server connection", lambda: setting("timezone") == "Asia/Tokyo", 5)

    def test_clients_with_an_outdated_password_do_not_hang(self):
        self.sql("create role former login password 'one'; create role current login password 'one'")
        self.sql("create database rotated")
        self.addCleanup(self.sql, "drop database rotated with (force)")
        wait_for("a login", lambda: login_error(self.standby, "current", "one", "rotated") is None, 20)
        former, current = (connect(self.standby, role, "one", "rotated") for role in ("former", "current"))
        value(former, "select 1")
        self.sql("alter role former password 'two'")
        self.end_server_connections("former")
        with ThreadPoolExecutor() as threads:
            query = threads.submit(value, former, "select 1")
            # Newer releases of PgBouncer disconnect the client themselves.
            if self.suite == "bookworm":
                wait_for("a warning", lambda: query.done() or "of the role former" in str(pool_warnings(self.active)), 30)
                self.assertFalse(query.done(), "the client does not wait")
            else:
                self.assertIsInstance(query.exception(5), psycopg2.Error)
                wait_for("a warning", lambda: "of the role former" in str(pool_warnings(self.active)), 30)
            self.assertEqual(value(current, "select 1"), 1)
            current.close()
            self.sql("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'current'")
            self.assertIsInstance(query.exception(20), psycopg2.Error)
        wait_for("no warning", lambda: not pool_warnings(self.active))
        wait_for("a login", lambda: login_error(self.standby, "former", "two", "rotated") is None, 10)

    def test_default_privileges_do_not_put_the_function_into_dumps(self):
        self.sql("create database model template template0 allow_connections false")
        self.addCleanup(self.sql, "drop database model with (force)")
        # One session opens the database, sets the privileges and removes any function that hasup has created meanwhile.
        self.sql(
            """alter database model allow_connections true;
            \\connect model
            alter default privileges grant execute on functions to app;
            drop function if exists hasup_pool_login"""
        )
        self.standby.run("hasup switchover")
        self.settle()
        wait_for("the function", lambda: self.sql("select to_regproc('hasup_pool_login')", "model"))
        self.assertNotIn("hasup_pool", self.active.output("cd /; runuser -u postgres -- pg_dump model"))

    def test_driver_strings_turn_prepared_statements_off_only_where_needed(self):
        is_old = self.suite == "bookworm"
        for driver, setting in [("jdbc", "&prepareThreshold=0"), ("pgx", "&default_query_exec_mode=exec")]:
            self.assertEqual(setting in self.standby.output(f"hasup dsn --pool --for {driver}"), is_old)
            self.assertNotIn(setting, self.standby.output(f"hasup dsn --local --for {driver}"))
        self.assertEqual("statement_cache_size=0" in self.standby.run("hasup dsn --pool --for asyncpg").stderr, is_old)

    def test_logins_that_busy_roles_keep_out_are_reported(self):
        self.active.run("hasup pool enable --size 1")
        self.addCleanup(self.active.run, "hasup pool enable")
        self.sql("create role worker login password 'secret'")
        self.addCleanup(self.sql, "drop role worker")
        busy = [self.app(self.standby), connect(self.standby, "worker", "secret")]
        self.addCleanup(busy[1].close)
        for client in busy:
            value(client, "begin; select 1")
        with ThreadPoolExecutor() as threads:
            login = threads.submit(login_error, self.standby, "app", self.password)
            wait_for("a warning", lambda: "logins to the database app wait" in str(pool_warnings(self.active)), 25)
            self.assertFalse(login.done())
            for client in busy:
                value(client, "commit")
            self.assertIsNone(login.result())
        wait_for("no warning", lambda: not pool_warnings(self.active))

    def test_port_that_is_taken_while_pgbouncer_starts_is_reported(self):
        # This wrapper, which comes first in PATH, holds PgBouncer back after hasup has found the port free.
        host, wrapper = self.standby, "/usr/local/sbin/pgbouncer"
        hold = f"[ $1 = --version ] || until [ -e /run/taken ]; do : >{POOL}/starting; /bin/sleep 0.05; done"
        host.write(wrapper, f'#!/bin/sh\n{hold}\nexec /usr/sbin/pgbouncer "$@"\n', "755")
        self.addCleanup(host.run, f"rm -f {wrapper} /run/taken {POOL}/starting")
        host.run(f"kill -KILL $({PGBOUNCER})")
        wait_for("a start", lambda: host.run(f"test -e {POOL}/starting"))
        with on(host), socket.create_server(("127.0.0.1", 6434)) as server:
            host.run("touch /run/taken")
            wait_for("a warning", lambda: "cannot listen on 127.0.0.1:6434" in str(pool_warnings(host)))
            server.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                while True:
                    with server.accept()[0] as connection:
                        self.assertNotIn(b"hasup_pool", connection.recv(1000))
        self.settle()
        self.assertIsNone(login_error(host, "app", self.password))

    def test_misspelled_database_is_refused_promptly(self):
        began = time.monotonic()
        self.assertNotIn("timeout", login_error(self.standby, "app", self.password, "misspelled"))
        self.assertLess(time.monotonic() - began, 15)

    def test_auth_query_returns_no_row_for_roles_that_must_not_log_in(self):
        changes = {
            "boss": "superuser",
            "expired": "valid until '2020-01-01'",
            "passwordless": "password null",
            "disabled": "nologin",
        }
        secret = self.active.output(f"cut -d '\"' -f 4 {POOL}/users.txt")
        lookup = connect(self.standby, "hasup_pool", secret, port=6432)
        self.addCleanup(lookup.close)
        query = self.standby.output(f"sed -n 's/^auth_query = //p' {POOL}/pgbouncer.ini")
        value(lookup, f"prepare lookup as {query}")

        def rows(role):
            with lookup.cursor() as cursor:
                cursor.execute("execute lookup(%s)", [role])
                return len(cursor.fetchall())

        for role, change in changes.items():
            with self.subTest(role):
                self.sql(f"create role {role} login password 'secret'")
                # This leaves a server connection that a later client could inherit.
                self.assertIsNone(login_error(self.standby, role, "secret"))
                self.assertEqual(rows(role), 1)
                self.sql(f"alter role {role} {change}")
                self.assertEqual(rows(role), 0)
                self.assertIsNotNone(login_error(self.standby, role, "secret"))
        self.assertEqual([rows(role) for role in ("postgres", "hasup_pool", "nobody")], [0, 0, 0])
        self.assertEqual(value(lookup, "show is_superuser"), "off")
        self.assertRaisesRegex(psycopg2.Error, "permission denied", value, lookup, "table pg_authid")

    def test_owner_cannot_replace_shadow_or_use_the_lookup_function(self):
        self.sql("create role victim login password 'secret'")
        owner = connect(self.standby, "app", self.password, port=6432)
        self.addCleanup(owner.close)
        forged = (
            "hasup_pool_login(text) returns table (name text, verifier text) language sql "
            "as $$ select $1, 'md5' || md5('forged' || $1) $$"
        )
        for statement in (
            f"create or replace function pg_catalog.{forged}",
            f"create function pg_catalog.{forged.replace('(text)', '(varchar)')}",
            "drop function pg_catalog.hasup_pool_login",
            "alter function pg_catalog.hasup_pool_login reset all",
            "set role hasup_pool",
            "alter role hasup_pool in database app set search_path = public",
        ):
            self.assertRaisesRegex(psycopg2.Error, "permission denied|must be", value, owner, statement)
        self.assertEqual(value(owner, "select count(*) from pg_catalog.hasup_pool_login('victim')"), 0)
        value(
            owner,
            f"""create schema trap; grant usage on schema trap to public;
            create function trap.{forged};
            create function trap.equal(name, name) returns bool language sql as 'select 1 / (random() * 0)::int = 1';
            create operator trap.= (leftarg = name, rightarg = name, function = trap.equal);
            alter database app set search_path = trap, pg_catalog""",
        )
        self.addCleanup(self.sql, "alter database app reset all; drop schema trap cascade", "app")
        self.sql("select pg_terminate_backend(pid, 5000) from pg_stat_activity where usename = 'hasup_pool'")
        self.assertIn("authentication failed", login_error(self.standby, "victim", "forged"))
        self.assertIsNone(login_error(self.standby, "victim", "secret"))

    def test_reject_rules_and_missing_connect_privilege_apply(self):
        self.sql("create role guest login password 'secret'; create database private")
        self.addCleanup(self.sql, "drop database private with (force)")
        self.assertIsNone(login_error(self.standby, "guest", "secret", "private"))
        self.sql("revoke connect on database private from public")
        self.assertIsNotNone(login_error(self.standby, "guest", "secret", "private"))

        # The server connection from this login must not outlast the new rule.
        self.assertIsNone(login_error(self.standby, "guest", "secret"))
        other = self.app(self.standby)
        self.active.run("hasup postgres access add host all guest all reject")
        self.addCleanup(self.active.run, "hasup postgres access remove 1")
        wait_for("a rejection", lambda: "pg_hba.conf" in (login_error(self.standby, "guest", "secret") or ""), 20)
        self.assertEqual(value(other, "select 1"), 1)

    def test_console_secrets_and_port_are_private_and_nodes_use_tls(self):
        host = self.standby
        secret = host.output(f"cut -d '\"' -f 4 {POOL}/users.txt")
        for user, password in [("app", self.password), ("pgbouncer", ""), ("pgbouncer", "x"), ("hasup_pool", secret)]:
            self.assertRaises(psycopg2.OperationalError, connect, host, user, password, "pgbouncer")
        console = f"psql -XAt -h {POOL} -p 6434 -U pgbouncer -c 'show version' pgbouncer"
        self.assertIn("PgBouncer", host.output(f"runuser -u postgres -- {console}"))
        self.assertIn("Permission denied", host.run(f"runuser -u nobody -- {console}", check=False).stderr)
        holders = host.output("grep -rlsFf - /var/lib/hasup /etc /run /var/log /proc/[0-9]*/cmdline || :", input=secret)
        self.assertEqual(holders, f"{POOL}/users.txt")
        self.assertEqual(host.output(f"stat -c %a {POOL} {POOL}/users.txt").split(), ["700", "600"])
        listeners = {line.split()[3] for line in host.output("ss -Hltn sport = 6434").splitlines()}
        self.assertEqual(listeners - {"[::1]:6434"}, {"127.0.0.1:6434"})
        self.assertTrue(value(self.app(host), "select ssl from pg_stat_ssl where pid = pg_backend_pid()"))
        self.assertRegex(host.output(f"runuser -u postgres -- {console.replace('version', 'config')}"), "verify-ca")


class Debian13(EveryVersion, PoolCluster):
    suite = "trixie"

    @extended
    def test_two_switchovers_under_pgbench_cause_no_error(self):
        self.switch_over_under_pgbench(rounds=2)


class Debian12(EveryVersion, PoolCluster):
    def test_ten_switchovers_under_pgbench_cause_no_error(self):
        self.switch_over_under_pgbench(rounds=10)

    def test_client_with_an_outdated_password_is_reported_although_switchovers_interrupt_its_wait(self):
        self.sql("create role stale login password 'one'")
        self.sql("create database moving")
        wait_for("a login", lambda: login_error(self.standby, "stale", "one", "moving") is None, 20)
        client = connect(self.standby, "stale", "one", "moving")
        value(client, "select 1")
        self.sql("alter role stale password 'two'")
        self.end_server_connections("stale")
        with ThreadPoolExecutor() as threads:
            query = threads.submit(value, client, "select 1")

            def is_noticed():
                return query.done() or "clients of the role stale" in str(pool_warnings(self.standby))

            noticed = threads.submit(wait_for, "a warning or a disconnect", is_noticed, 45)
            targets = [self.active, self.other]
            while not noticed.done():
                time.sleep(5)
                # An open transaction makes the pause last for several rounds of supervision.
                value(self.app(self.standby), "begin")
                targets.reverse()
                targets[0].run(f"hasup switchover --to {targets[0].name}")
            self.assertIsInstance(query.exception(30), psycopg2.Error)
        noticed.result()
        self.settle()
        wait_for("no warning", lambda: not pool_warnings(self.active))
        self.sql("drop database moving with (force)")

    def test_warning_about_a_waiting_role_outlasts_a_switchover(self):
        self.sql("create role waiter login password 'one'")
        wait_for("a login", lambda: login_error(self.standby, "waiter", "one") is None, 20)
        # With another role in the database, the client is reported instead of disconnected.
        client, other = connect(self.standby, "waiter", "one"), self.app(self.standby)
        self.assertEqual([value(client, "select 1"), value(other, "select 1")], [1, 1])
        self.sql("alter role waiter password 'two'")
        self.end_server_connections("waiter")
        with ThreadPoolExecutor() as threads:
            query = threads.submit(value, client, "select 1")
            wait_for("the warning", lambda: "role waiter" in str(pool_warnings(self.standby)), 45)
            self.other.run(f"hasup switchover --to {self.other.name}")
            warnings = []
            for _ in range(16):
                warnings.append(pool_warnings(self.standby))
                time.sleep(0.5)
            self.assertFalse(query.done())
            wait_for("the query", lambda: login_error(self.standby, "waiter", "two") is None and query.done())
        self.assertNotIn([], warnings)
        self.settle()
        wait_for("no warning", lambda: not pool_warnings(self.active))

    def test_every_planned_move_causes_no_error(self):
        def reboot():
            boots = self.active.boots
            self.active.run("hasup reboot", check=False)
            wait_for("the reboot", lambda: self.active.boots > boots)

        def prefer():
            for mode in ("master", "auto"):
                api(self.other, "/v1/mode", f"""--json '{{"mode": "{mode}"}}'""")

        moves = {
            "promote": lambda: self.other.run(f"hasup promote {self.other.name}"),
            "failback": prefer,
            "stop": lambda: self.active.run("systemctl stop hasup; systemctl start hasup"),
            "rolling restart": lambda: self.active.run("hasup postgres restart --all"),
            "reboot": reboot,
        }
        for name, move in moves.items():
            with self.subTest(name):
                self.settle()
                with self.writer(self.standby) as writer:
                    move()
                self.assertEqual(writer.errors, [])
                self.assertGreater(len(writer.servers), 1)
        # A switchover to the rebooted node is refused until it releases the update lock.
        self.settle()
        wait_for("a free lock", lambda: "The lock is free" in self.active.output("hasup updates"))

    def test_running_transaction_finishes_and_new_one_waits(self):
        client = self.app(self.standby)
        with self.switchover_held_by_a_transaction() as (holder, switched), ThreadPoolExecutor() as threads:
            waiting = threads.submit(value, client, "select host(inet_server_addr())")
            self.assertEqual(value(holder, "select host(inet_server_addr())"), self.active.address)
            value(holder, "commit")
            self.assertEqual(waiting.result(), self.other.address)
            self.assertEqual(switched.result().returncode, 0)

    def test_open_transaction_is_broken_after_five_seconds(self):
        with self.writer(self.standby) as writer, self.switchover_held_by_a_transaction() as (holder, switched):
            self.assertEqual(switched.result().returncode, 0)
            self.assertRaises(psycopg2.Error, value, holder, "commit")
        self.assertEqual(writer.errors, [])
        self.assertTrue(5 < max(writer.gaps()) < 12, max(writer.gaps()))

    def test_cancelled_switchover_resumes_the_pools(self):
        with self.writer(self.standby) as writer, self.switchover_held_by_a_transaction() as (holder, switched):
            self.standby.run("hasup switchover --cancel")
            value(holder, "commit")
            self.assertNotEqual(switched.result().returncode, 0)
        self.assertEqual((writer.errors, writer.servers), ([], [self.active.address]))
        self.assertLess(max(writer.gaps()), 10)

        # The next attempt must again wait for transactions while the node still serves its other clients.
        with self.writer(self.standby) as writer, self.switchover_held_by_a_transaction() as (holder, switched):
            self.assertEqual(self.active.status()["state"], "active")
            value(holder, "commit")
            self.assertEqual(switched.result().returncode, 0)
        self.assertEqual(writer.errors, [])

    def test_pool_resumes_if_its_daemon_dies_or_hangs_in_a_pause(self):
        # A restarted daemon would resume the pool itself.
        for host in self.hosts:
            host.write("/run/systemd/system/hasup.service.d/test.conf", "[Service]\nRestartSec=1h\nWatchdogSec=0\n")
            host.run("systemctl daemon-reload")
            self.addCleanup(host.run, "rm /run/systemd/system/hasup.service.d/test.conf; systemctl daemon-reload")
        for signal, limit in (("KILL", 5), ("STOP", 25)):
            with self.subTest(signal):
                self.settle()
                client, daemon = self.app(self.standby), self.standby.output(DAEMON)
                try:
                    with self.switchover_held_by_a_transaction() as (holder, _):
                        self.standby.run(f"kill -{signal} {daemon}")
                        self.active.run("hasup switchover --cancel")
                        value(holder, "commit")
                    # The active node's request to resume reaches no daemon.
                    query = threading.Thread(target=value, args=(client, "select 1"), daemon=True)
                    query.start()
                    query.join(limit)
                    self.assertFalse(query.is_alive(), "the pool is still paused")
                    self.assertEqual(value(client, "select 1"), 1)
                finally:
                    self.standby.run(f"kill -CONT {daemon} || systemctl restart hasup")

    def test_connections_survive_a_restart_of_the_daemon(self):
        client = self.app(self.standby)
        backend = value(client, "begin; select pg_backend_pid()")
        daemon = self.standby.output(DAEMON)
        self.standby.run(f"kill -KILL {daemon}")
        wait_for("a new daemon", lambda: self.standby.output(DAEMON) not in (daemon, "0"))
        self.settle()
        self.standby.run("systemctl restart hasup")
        self.settle()
        self.assertEqual(value(client, "select pg_backend_pid()"), backend)
        value(client, "commit")

    def test_hung_pool_or_node_does_not_block_a_switchover(self):
        for command in (PGBOUNCER, DAEMON):
            with self.subTest(command):
                self.settle()
                process = self.other.output(command)
                with self.writer(self.standby) as writer:
                    self.other.run(f"kill -STOP {process}")
                    try:
                        self.active.run(f"hasup switchover --to {self.standby.name}")
                    finally:
                        self.other.run(f"kill -CONT {process}", check=False)
                self.assertEqual(writer.errors, [])
                # The lease is 8 s, and a pause ends by itself after 15 s.
                self.assertLess(max(writer.gaps()), 12)
        self.settle()
        self.assertIsNone(login_error(self.other, "app", self.password))

    def test_failover_during_a_pause_ends_it(self):
        lost = self.active
        with self.writer(self.standby) as writer, self.switchover_held_by_a_transaction():
            lost.power_off()
        self.assertEqual(writer.errors, [])
        self.assertLess(max(writer.gaps()), 14, "the pause ran into its limit of 15 s")
        lost.power_on()

    def test_status_check_and_metrics_match_reality(self):
        host = self.standby

        def assert_reported(problem):
            wait_for("the warnings", lambda: all(problem in str(pool_warnings(node)) for node in self.hosts))
            self.assertIn(f"the pool on {host.name}", self.active.run("hasup check", check=False).stdout)
            self.assertEqual([metric(node, "hasup_pool_ok") for node in (host, self.active)], [0, 1])

        def assert_working():
            wait_for("no warnings", lambda: pool_state(host) == "running" and not any(map(pool_warnings, self.hosts)))
            self.assertIsNone(login_error(host, "app", self.password))
            self.assertEqual(metric(host, "hasup_pool_ok"), 1)

        assert_working()
        self.assertIn("Pool: port 6434", host.output("hasup status"))
        clients = [self.app(host) for _ in range(3)]
        for client in clients:
            value(client, "begin; select 1")
        sessions = f"select count(*) from pg_stat_activity where client_addr = '{host.address}' and backend_type ~ 'client'"

        def is_counted():
            node = next(node for node in pools(self.active)["nodes"] if node["name"] == host.name)
            return (node["clients"], node["servers"]) == (3, int(self.sql(sessions)))

        wait_for("the right counts", is_counted)

        host.run(f"mv /usr/sbin/pgbouncer /usr/sbin/pgbouncer.away; kill -KILL $({PGBOUNCER})")
        assert_reported("not installed")
        self.assertIn("Connection refused", login_error(host, "app", self.password))
        host.run("mv /usr/sbin/pgbouncer.away /usr/sbin/pgbouncer")
        assert_working()

        # PgBouncer runs, but cannot reach PostgreSQL.
        block = "add chain inet test out { type filter hook output priority 0; }; add rule inet test out tcp dport 6432 drop"
        host.run(f"nft 'add table inet test; {block}'")
        assert_reported("a test query through the pool fails")
        host.run("nft delete table inet test")
        assert_working()

        host.run(f"kill -STOP $({PGBOUNCER})")
        assert_reported("did not respond")
        assert_working()

        host.run("systemctl enable pgbouncer")
        assert_reported("systemctl disable --now pgbouncer")
        self.assertIsNone(login_error(host, "app", self.password, port=6432))
        host.run("systemctl disable pgbouncer")
        assert_working()

        host.run("mv /usr/sbin/pgbouncer /usr/sbin/pgbouncer.away")
        assert_reported("PgBouncer was uninstalled")
        host.run("mv /usr/sbin/pgbouncer.away /usr/sbin/pgbouncer")
        assert_working()

    def test_pools_fit_into_max_connections(self):
        refused = self.active.run("hasup pool enable --size 40", check=False)
        self.assertIn("max_connections", refused.stderr)
        self.sql("create database second; create database third")
        self.addCleanup(self.sql, "drop database second with (force); drop database third with (force)")
        self.assertEqual(pools(self.active)["shared_connections"], 97 - 10)
        wait_for("four databases", lambda: pools(self.active)["size"] == (97 - 10) // (3 * 4) - 1)
        self.settle()
        databases = ("postgres", "app", "second", "third")
        clients = [connect(host, "app", self.password, name) for host in self.hosts for name in databases * 10]
        count = "select count(*) from pg_stat_activity where usename = 'app' and wait_event = 'advisory'"
        with ThreadPoolExecutor(len(clients)) as threads, contextlib.ExitStack() as locks:
            for name in databases:
                lock = locks.enter_context(contextlib.closing(connect(self.active, "app", self.password, name, 6432)))
                value(lock, "select pg_advisory_lock(1)")
            results = [threads.submit(value, client, "select pg_advisory_xact_lock_shared(1)") for client in clients]
            wait_for("full pools", lambda: int(self.sql(count)) >= 3 * 4 * 5)
            self.assertIsNone(login_error(self.standby, "app", self.password, port=6432))

            def waiting():
                return sum(node["waiting"] for node in pools(self.active)["nodes"])

            wait_for("the queues", lambda: waiting() + int(self.sql(count)) == len(clients))
            self.assertLessEqual(int(self.sql(count)), 97 - 10)
        for result, client in zip(results, clients):
            result.result()
            client.close()

    def test_disable_removes_everything_and_enable_returns(self):
        self.sql("revoke connect on database app from public")
        wait_for("the privilege", lambda: "hasup_pool" in self.sql("select datacl from pg_database"))
        self.standby.run("hasup pool disable")
        wait_for("the role's removal", lambda: self.sql("select to_regrole('hasup_pool')") == "")
        self.sql("grant connect on database app to public")
        self.assertEqual(self.sql("select to_regproc('hasup_pool_login')", "app"), "")
        for host in self.hosts:
            host.run(f"! pgrep 'pgbouncer' && ! pgrep -f 'pool-[w]atchdog' && ! test -e {POOL}")
            self.assertNotIn("hasup_pool", host.output("cat /var/lib/hasup/postgres/hba.conf"))
            self.assertIsNone(metric(host, "hasup_pool_ok"))
            self.assertIn("hasup pool enable", host.run("hasup dsn --pool", check=False).stderr)
            self.assertIsNone(login_error(host, "app", self.password, port=6432))
        self.assertIn("cannot listen on 127.0.0.1:6433", self.active.run("hasup pool enable --port 6433", check=False).stderr)
        for flags, port in (("--port 7000 --size 3", 7000), ("", 6434)):
            self.standby.run(f"hasup pool enable {flags}")
            for host in self.hosts:
                self.assertEqual(host.output('psql -XAt "$(hasup dsn --pool)" -c "\\echo :PORT"'), str(port))


class Removal(PoolCluster):
    def test_removed_node_loses_the_password_for_lookups(self):
        password = self.other.output(f"cut -d '\"' -f 4 {POOL}/users.txt")
        self.assertIsNone(login_error(self.standby, "hasup_pool", password, port=6432))
        with self.writer(self.standby) as writer:
            self.other.power_off()
            wait_for("the removal", lambda: self.active.run(f"hasup nodes remove {self.other.name}"))
            wait_for("a new password", lambda: login_error(self.standby, "hasup_pool", password, port=6432))
            self.sql("select pg_terminate_backend(pid, 5000) from pg_stat_activity where usename = 'hasup_pool'")
            wait_for("a login", lambda: login_error(self.standby, "app", self.password) is None, 10)
        self.assertEqual(writer.errors, [])


class OtherMachines(unittest.TestCase):
    def test_pool_that_cannot_reach_postgres_closes_before_it_would_fail_logins(self):
        with Network() as net:
            hosts = net.cluster(START_FLAGS)
            for host in hosts:
                host.install("pgbouncer")
                host.run("systemctl disable --now pgbouncer")
            active = active_host(hosts)
            standby = next(host for host in hosts if host is not active)
            password = active.output("cat /var/lib/hasup/postgres/app.password")
            active.run("hasup pool enable --network --force")
            for verdict in ("drop", "reject with tcp reset"):
                chain = f"chain out {{ type filter hook output priority 0; ip daddr {active.address} tcp dport 5432 {verdict}; }}"
                standby.run("nft -f -", input=f"table ip cut {{\n{chain}\n}}\n")
                errors = []

                def is_closed():
                    with self.assertRaises(psycopg2.OperationalError) as raised:
                        psycopg2.connect(host=standby.address, port=6434, user="app", password=password, connect_timeout=2)
                    errors.append(str(raised.exception))
                    return "Connection refused" in errors[-1]

                wait_for("a closed pool", is_closed, 60)
                self.assertNotIn("login has been failing", str(errors))
                wait_for("the warning", lambda: "cannot connect to PostgreSQL" in str(pool_warnings(active)))
                self.assertTrue(is_admitted(f"{standby.address},{active.address}", 6434, "app", password))
                standby.run("nft delete table ip cut")
                wait_for("a login", lambda: is_admitted(standby.address, 6434, "app", password))
                wait_for("no warning", lambda: not pool_warnings(active))

    def test_rules_that_admit_a_client_but_not_the_node_are_reported(self):
        for release in ("bookworm", "trixie"):
            with self.subTest(release), Network(release) as net:
                host = net.boot("db1")
                host.install("pgbouncer")
                host.run("systemctl disable --now pgbouncer")
                host.install_hasup()
                host.run(f"hasup start --host-ip {host.address} && hasup pool enable --network --force")
                host.sql("create role guest login password 'secret'; create role banned login password 'secret'")
                host.run("hasup postgres access add host all banned all reject")
                self.assertIn("pg_hba.conf", login_error(host, "banned", "secret"))
                for rules in ([f"{host.address}/32 reject"], [f"{Client.address}/32 md5", "all reject"]):
                    for rule in rules:
                        host.run(f"hasup postgres access add host app guest {rule}")
                    self.assertTrue(is_admitted(host.address, 5432, "guest", "secret"))
                    self.assertFalse(is_admitted(host.address, 6434, "guest", "secret"))
                    wait_for("a warning", lambda: "role guest" in host.run("hasup check", check=False).stdout, 20)
                    self.assertIn(f"address {host.address}", str(pool_warnings(host)))
                    host.run("systemctl kill --kill-who=main --signal=KILL hasup; sleep 3")
                    wait_for("PostgreSQL", lambda: is_admitted(host.address, 5432, "guest", "secret"))
                    wait_for("the warning after a restart", lambda: f"address {host.address}" in str(pool_warnings(host)), 20)
                    for rule in rules:
                        host.run(f"hasup postgres access remove 'host app guest {rule}'")
                    wait_for("a login", lambda: is_admitted(host.address, 6434, "guest", "secret"), 20)
                    # A restarted daemon may keep its stored warning for 20 s.
                    wait_for("no warning", lambda: not pool_warnings(host), 40)

    def test_standby_reports_its_rejection_after_a_restart_in_any_time_zone(self):
        with Network("trixie") as net:
            hosts = net.cluster(START_FLAGS)
            first = active_host(hosts)
            standbys = [host for host in hosts if host is not first]
            for host in hosts:
                host.install("pgbouncer", "tzdata")
                host.run("systemctl disable --now pgbouncer")
            # If they were read as UTC, times in these zones would be hours old. The second has no abbreviation.
            for host, zone in zip(standbys, ("America/New_York", "America/Sao_Paulo")):
                host.run(f"ln -sf /usr/share/zoneinfo/{zone} /etc/localtime")
            first.sql("create role guest login password 'secret'")
            first.run("hasup pool enable --network")
            for host in standbys:
                first.run(f"hasup postgres access add host app guest {host.address}/32 reject")
                self.assertFalse(is_admitted(host.address, 6434, "guest", "secret"))
                self.assertNotIn(" UTC ", host.output("grep 'login failed' /var/lib/hasup/pool.log"))
                wait_for("the warning", lambda: f"address {host.address}" in str(pool_warnings(first)), 20)
                host.run("systemctl restart hasup")
                # This outlasts the time for which a restarted daemon repeats its stored warning.
                deadline = time.monotonic() + 25
                while time.monotonic() < deadline:
                    for observer in (first, host):
                        self.assertIn(f"the pool on {host.name} has a problem", str(pool_warnings(observer)))
                    time.sleep(0.3)
                self.assertIn(f"address {host.address}", str(pool_warnings(host)))
                # A problem that ends while the daemon is down is not reported forever.
                host.run("systemctl stop hasup")
                first.run(f"hasup postgres access remove 'host app guest {host.address}/32 reject'")
                host.run("systemctl start hasup")
                wait_for("no warning", lambda: not pool_warnings(first))
                self.assertTrue(is_admitted(host.address, 6434, "guest", "secret"))

    def test_read_only_connection_behind_another_does_not_outlast_its_warning(self):
        with Network("bookworm") as net:
            host = net.boot("db1")
            host.install("pgbouncer")
            host.run("systemctl disable --now pgbouncer")
            host.install_hasup()
            host.run(f"hasup start --host-ip {host.address}")
            # A role that is created later would make the pool replace its server connections.
            host.sql("create role guest login password 'secret'")
            host.run("hasup pool enable --network --force")
            holder, leaker = connect(host, "guest", "secret"), connect(host, "guest", "secret")
            self.addCleanup(holder.close)
            self.addCleanup(leaker.close)
            value(holder, "begin")
            pid = value(leaker, "select pg_backend_pid(), set_config('default_transaction_read_only', 'on', false)")
            advice = f"select pg_terminate_backend({pid})"
            wait_for("the warning", lambda: advice in str(pool_warnings(host)), 20)
            # From now on, every sample gets the holder's server connection.
            value(holder, "commit")
            host.run("systemctl restart hasup")
            wait_for("no warning", lambda: pool_state(host) == "running" and not pool_warnings(host), 40)
            self.assertEqual(host.sql(f"select count(*) from pg_stat_activity where pid = {pid}"), "0")
            value(holder, "begin")
            self.assertEqual([value(it, "show transaction_read_only") for it in (holder, leaker)], ["off", "off"])
            # Without a read-only connection, a restart replaces none.
            pid = value(leaker, "select pg_backend_pid()")
            host.run("systemctl restart hasup")
            wait_for("the pool", lambda: pool_state(host) == "running", 20)
            self.assertEqual(value(leaker, "select pg_backend_pid()"), pid)

    def test_rules_apply_at_every_address_also_after_the_virtual_one_moves(self):
        virtual = f"{SUBNET}.100"
        with Network("trixie") as net:
            hosts = net.cluster(START_FLAGS)
            for host in hosts:
                host.install("pgbouncer")
                host.run("systemctl disable --now pgbouncer")
                host.write("/etc/hasup/declared.toml", f'[[address]]\nname = "front"\nip = "{virtual}/24"\n')
                host.run("""sed -i '1i postgres.listen = ["0.0.0.0"]' /etc/hasup/hasup.toml""")
                host.run("systemctl restart hasup-root; systemctl stop hasup; systemctl start hasup")
                wait_until_healthy(hosts)
            first = active_host(hosts)
            first.sql("create role guest login password 'secret'")
            password = first.output("cat /var/lib/hasup/postgres/app.password")
            first.run("hasup pool enable")
            self.assertFalse(is_admitted(first.address, 6434, "app", password))
            first.run("hasup pool enable --network")
            self.assertTrue(is_admitted(first.address, 6434, "guest", "secret"))
            first.run(f"hasup postgres access add host all guest {Client.address}/32 reject")
            places = [(address, port) for address in [virtual, *(host.address for host in hosts)] for port in (5432, 6434)]

            def check(active):
                wait_for("the address", lambda: virtual in active.output("ip address"))
                wait_until_healthy(hosts)
                for place in places:
                    self.assertTrue(is_admitted(*place, "app", password), place)
                    self.assertFalse(is_admitted(*place, "app", password, sslmode="disable"), place)
                    self.assertFalse(is_admitted(*place, "guest", "secret"), place)
                self.assertIsNone(login_error(active, "guest", "secret"))

            check(first)
            self.assertIn(f"@{virtual}:6434/", first.output("hasup dsn --pool --for lib-pq"))
            self.assertIn("@127.0.0.1:6434/", first.output("hasup dsn --pool --local"))
            self.assertNotIn(virtual, first.output("hasup dsn --pool"))
            files = {"sslrootcert": psycopg2.extensions.parse_dsn(net.dsn(first))["sslrootcert"], "password": password}
            second = next(host for host in hosts if host is not first)
            with Writer(psycopg2.extensions.make_dsn(first.output("hasup dsn --pool --portable"), **files)) as writer:
                first.run(f"hasup switchover --to {second.name}")
                writer.wait_for_write()
            self.assertEqual(writer.errors, [])
            check(second)
            first.run("hasup pool enable")
            self.assertFalse(any(is_admitted(*place, "app", password) for place in places if place[1] == 6434))


class Adopted(unittest.TestCase):
    def test_pool_works_with_rules_that_admit_only_the_application(self):
        with Network("trixie") as net:
            host = net.boot("db1")
            host.install("pgbouncer")
            host.run("systemctl disable --now pgbouncer; pg_createcluster 17 main --start")
            host.sql("create role shop login password 'secret'; create role clerk login password 'secret'")
            host.sql("create database shop owner shop; revoke all on database shop, postgres from public")
            host.sql("grant connect on database shop to clerk; create role hasup_pool superuser role shop")
            rules = "local all all scram-sha-256\nhostssl shop shop all scram-sha-256\nhost all all all reject\n"
            host.write("/etc/postgresql/17/main/pg_hba.conf", rules)
            host.run("systemctl stop postgresql@17-main")
            host.install_hasup()
            host.run(f"hasup start --host-ip {host.address} --adopt /var/lib/postgresql/17/main")
            refusal = host.run("hasup pool enable", check=False).stderr
            self.assertRegex(refusal, "Nothing was changed(.|\n)*in the database shop")
            host.run(refusal.split("`")[-2])
            wait_for("the pool", lambda: host.run("hasup pool enable"), 20)
            uri = host.output("hasup dsn --pool")
            psql = f"PGUSER=shop PGDATABASE=shop PGPASSWORD=secret psql -XAt '{uri}' -c"
            self.assertEqual(host.output(f"""{psql} "select pg_has_role('hasup_pool', 'member')" """), "f")
            self.assertEqual(host.sql("select rolsuper from pg_roles where rolname = 'hasup_pool'"), "f")
            self.assertIn("pg_hba.conf", login_error(host, "clerk", "secret", "shop"))

            host.run("hasup pool enable --network")
            shop = ("shop", "secret", "shop")
            self.assertEqual([is_admitted(host.address, port, *shop) for port in (5432, 6434)], [True, True])
            # No command can refuse a rule in this file. The group needs the catalog, which PgBouncer cannot read.
            rule = f"host all +shop {Client.address}/32 reject"
            host.run(f"sed -i '1i {rule}' /var/lib/postgresql/17/main/pg_hba.conf")
            wait_for("a warning", lambda: any(rule in warning for warning in pool_warnings(host)))
            wait_for("a rejection", lambda: not is_admitted(host.address, 6434, *shop), 5)
            self.assertFalse(is_admitted(host.address, 5432, *shop))
            self.assertIsNone(login_error(host, *shop))
