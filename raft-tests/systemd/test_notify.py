"""Tests what a cluster that is broken on purpose sends to an SMTP server, a webhook and Alertmanager."""

import asyncio
import contextlib
import email
import email.policy
import json
import logging
import re
import ssl
import threading
import time
import unittest
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from hosts import Network, active_host, wait_for, wait_until_healthy
from tiers import extended

PASSWORD = "correct horse"
logging.getLogger("mail.log").setLevel(logging.CRITICAL)


class Receivers:
    """An SMTP server with STARTTLS and a login, and a webhook, on the client."""

    def __init__(self, net):
        self.address = net.client.address
        self.mails, self.posts, self.heartbeats = [], [], []
        # While this is clear, both servers take a message but do not confirm it.
        self.confirming = threading.Event()
        self.confirming.set()
        self.webhook_status = 200
        self.refused_text = None
        self.certificate, key = net.directory / "mail.crt", net.directory / "mail.key"
        net.client.run(
            f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mail -keyout {key} -out {self.certificate} "
            f"-addext subjectAltName=IP:{self.address} -addext basicConstraints=CA:FALSE"
        )
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(self.certificate, key)
        smtp = Controller(
            self,
            hostname=self.address,
            port=587,
            tls_context=tls,
            require_starttls=True,
            auth_required=True,
            authenticator=lambda *it: AuthResult(success=it[-1].password == PASSWORD.encode(), handled=False),
        )
        smtp.start()
        receivers = self

        class Webhook(BaseHTTPRequestHandler):
            def do_POST(self):
                body, status = json.loads(self.rfile.read(int(self.headers["content-length"]))), receivers.webhook_status
                if receivers.refused_text and receivers.refused_text in json.dumps(body):
                    status = 400
                if status == 200:
                    receivers.posts.append(body)
                receivers.confirming.wait()
                self.respond(status)

            def do_GET(self):
                receivers.heartbeats.append(time.monotonic())
                self.respond(200)

            def respond(self, status):
                with contextlib.suppress(OSError):
                    self.send_response(status)
                    self.end_headers()

            def log_message(self, *_):
                pass

        http = ThreadingHTTPServer((self.address, 8080), Webhook)
        threading.Thread(target=http.serve_forever, daemon=True).start()
        for stop in (http.server_close, http.shutdown, smtp.stop, self.confirming.set):
            net.cleanup.callback(stop)

    async def handle_DATA(self, server, session, envelope):
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        while not self.confirming.is_set():
            await asyncio.sleep(0.05)
        return "250 OK"

    async def handle_QUIT(self, server, session, envelope):
        # A mail counts as delivered even if the server stalls afterwards.
        await asyncio.sleep(60)

    def add_to(self, host, group="2s"):
        host.copy(self.certificate, "/run/mail.crt")
        mail = f"hasup notify add mail ops@example.com --smtp {self.address} --smtp-user hasup --group {group}"
        assert "UnknownIssuer" in host.run(mail, input=PASSWORD, check=False).stderr
        mail += " --receiver-ca /run/mail.crt --label 'our shop'"
        assert "535" in host.run(mail, input="wrong", check=False).stderr
        host.run(mail, input=PASSWORD)
        host.run(f"hasup notify add webhook --group {group}", input=f"http://{self.address}:8080/hook")
        assert len(self.mails) == len(self.posts) == len(host.status()["nodes"])
        assert self.mails[0]["Subject"].startswith("[hasup our shop] TEST")
        self.mails.clear()
        self.posts.clear()

    def events(self):
        """Returns the webhook's events without repetitions."""
        return list({event["id"]: event for post in self.posts for event in post["events"]}.values())

    def has_mail(self, pattern):
        return any(re.search(pattern, mail.get_content()) for mail in self.mails)

    def expect(self, kind, pattern, timeout=120):
        """Waits until both receivers have an event, and returns the webhook's."""
        label = {"problem": "(WARNING|CRITICAL)", "active_node": "NEW ACTIVE NODE"}[kind]
        try:
            wait_for(f"a mail with {pattern}", lambda: self.has_mail(f"{label}: .*{pattern}"), timeout)
            matching = lambda: [it for it in self.events() if it["kind"] == kind and re.search(pattern, it["text"])]
            return wait_for(f"a request with {pattern}", matching)[-1]
        except AssertionError:
            print(json.dumps(self.events(), indent=1))
            raise

    def expect_resolution(self, problem):
        is_resolution = lambda it: it["kind"] == "resolved" and it["problem"] == problem["id"]
        event = wait_for(f"the resolution of {problem}", lambda: list(filter(is_resolution, self.events())), 180)[0]
        line = f"{event['time']} RESOLVED: {re.escape(event['text'].split(' ')[0])}"
        wait_for(f"a mail with {line}", lambda: self.has_mail(line))

    def expect_all_resolved(self, hosts):
        wait_for("a clean check", lambda: all(host.run("hasup check") for host in hosts), 180)
        for problem in [event for event in self.events() if event["kind"] == "problem"]:
            self.expect_resolution(problem)


def named(hosts, name):
    return next(host for host in hosts if host.name == name)


def raft_leader(hosts):
    return named(hosts, wait_for("a Raft leader", lambda: hosts[0].status()["raft_leader"]))


def enable_backups(hosts):
    for host in hosts:
        host.install("pgbackrest")
    hosts[0].run("install -d -o postgres -g postgres /srv/share/backups")
    hosts[0].run("hasup backup enable /srv/share/backups --wal-within 10s")


class Notifications(unittest.TestCase):
    def test_each_cause_of_check_and_its_resolution_arrive(self):
        with Network() as net:
            hosts = db1, db2, db3 = net.cluster("--options check_ttl_multiplier=3")
            for host in hosts:
                service = 'name = "worker"\nuser = "nobody"\nruns = "everywhere"\n'
                service += 'command = ["/bin/sh", "-c", "[ ! -e /etc/broken ] && exec sleep infinity"]\n'
                host.write("/etc/hasup/declared.toml", f"[[service]]\n{service}")
                host.run("systemctl reload hasup-root")
            enable_backups(hosts)
            db1.run("hasup backup key")
            wait_for("a clean check", lambda: all(host.run("hasup check") for host in hosts), 180)
            receivers = Receivers(net)
            receivers.add_to(db2)

            # This takes five minutes, and runs beside the causes on other nodes.
            db3.run("mount -t tmpfs -o mode=755 empty /srv/share")

            db2.run("systemctl stop hasup")
            problem = receivers.expect("problem", "db2 is unreachable")
            db2.run("systemctl start hasup")
            receivers.expect_resolution(problem)

            needed = db2.output("find /var/lib/hasup /var/lib/postgresql -name pg_notify")
            db2.run(f"chmod 0 {needed}; pkill -QUIT -o -x postgres")
            problem = receivers.expect("problem", "db2: PostgreSQL .*pg_notify")
            db2.run(f"chmod 700 {needed}")
            receivers.expect_resolution(problem)

            wait_until_healthy(hosts)
            seen = len(receivers.posts)
            rule = f"chain out {{ type filter hook output priority 0; ip daddr {db1.address} tcp dport 5432 reject; }}"
            db2.run("nft -f - && pkill -f '[w]alreceiver'", input=f"table ip test {{\n{rule}\n}}\n")
            wait_for("a new message", lambda: len(receivers.posts) > seen, 120)
            problem = receivers.expect("problem", "db2: PostgreSQL gets no WAL")
            db2.run("nft delete table ip test")
            receivers.expect_resolution(problem)

            db1.run("touch /etc/broken; pkill -u nobody sleep")
            problem = receivers.expect("problem", "service worker on db1")
            db1.run("rm /etc/broken")
            receivers.expect_resolution(problem)

            problem = receivers.expect("problem", "backups cannot run on db3", timeout=400)
            db3.run("umount /srv/share")
            receivers.expect_resolution(problem)

            db1.run("chmod -R a-w /srv/share/backups/database")
            db1.sql("create table changed (); select pg_switch_wal()")
            db1.run("hasup backup now --no-wait")
            receivers.expect("problem", "WAL .*archived")
            receivers.expect("problem", "backup .*failed")
            db1.run("chmod -R u+w /srv/share/backups/database")
            wait_for("a backup", lambda: db1.run("hasup backup now"), 180)
            receivers.expect_all_resolved(hosts)
            print(*(f"{it['time']} {it['kind']} {it['text'][:150]}" for it in receivers.events()), sep="\n")

    @extended
    def test_death_of_the_sender_or_the_active_node_loses_nothing(self):
        self.lose_active_node_and_sender("trixie", group="5s")

    def test_one_failure_gives_one_message_that_outlasts_its_sender(self):
        first_post = self.lose_active_node_and_sender("bookworm", group="20s")
        self.assertEqual([it["kind"] for it in first_post["events"]], ["active_node", "problem"])

    def lose_active_node_and_sender(self, suite, group):
        """Asserts that every event arrives, and returns the webhook's first request."""
        with Network(suite) as net:
            hosts = net.cluster("--options check_ttl_multiplier=2")
            receivers = Receivers(net)
            receivers.add_to(hosts[0], group)

            # Both receivers take the first message, and its sender dies before they confirm.
            lost = active_host(hosts)
            receivers.confirming.clear()
            lost.power_off()
            change = receivers.expect("active_node", f"has taken over from {lost.name}. Cause: .+")
            others = [host for host in hosts if host is not lost]
            self.assertTrue(change["text"].startswith(active_host(others).name), change)
            self.assertEqual(change["severity"], "warning")
            leader = raft_leader(others)
            leader.power_off()
            receivers.confirming.set()
            posts, mails = len(receivers.posts), len(receivers.mails)

            # The last node has no quorum, and says so itself.
            last = next(host for host in others if host is not leader)
            receivers.expect("problem", f"{last.name} has no quorum")
            lost.power_on()
            first_post, first_mail = receivers.posts[0], receivers.mails[0]["Message-ID"]
            wait_for("the repeated request", lambda: first_post["id"] in [it["id"] for it in receivers.posts[posts:]])
            wait_for("the repeated mail", lambda: first_mail in [it["Message-ID"] for it in receivers.mails[mails:]])
            for post in receivers.posts:
                self.assertEqual(post["id"] == first_post["id"], post["events"] == first_post["events"], post)
            receivers.expect("problem", f"{leader.name} is unreachable")
            leader.power_on()
            receivers.expect_all_resolved(hosts)

            history = json.loads(last.output("hasup history --json --limit 200"))
            changes = [it for it in history if " becomes active" in it["why"]["step"]][1:]
            sent = lambda: [it["text"].split()[0] for it in receivers.events() if it["kind"] == "active_node"]
            wait_for("every change", lambda: sent() == [it["why"]["step"].split()[0] for it in changes])
            print(*(mail["Subject"] for mail in receivers.mails), receivers.mails[0].get_content(), sep="\n")
            return first_post

    def test_failing_receiver_is_reported_and_gets_everything_later(self):
        with Network() as net:
            hosts = db1, db2, db3 = net.cluster("--no-postgres --options check_ttl_multiplier=2")
            receivers = Receivers(net)
            receivers.add_to(db1)
            db1.run("hasup notify add heartbeat --every 2s", input=f"http://{receivers.address}:8080/ping")
            monitor = net.boot("monitor")
            monitor.install("prometheus-alertmanager")
            wait_for("Alertmanager", lambda: net.client.run(f"curl -sf http://{monitor.address}:9093/-/ready"))
            db1.run(f"hasup notify add webhook http://{monitor.address}:9093 --format alertmanager --group 1s")

            def alerts():
                with urllib.request.urlopen(f"http://{monitor.address}:9093/api/v2/alerts") as response:
                    return {(it["labels"]["alertname"], it["annotations"]["summary"]) for it in json.load(response)}

            def is_failing():
                token = "-H @<(echo Authorization: Bearer $(cat /var/lib/hasup/metrics.token))"
                metrics = db3.output(f"curl -s --cacert /var/lib/hasup/tls/ca.crt {token} https://{db3.address}:7401/metrics")
                return {"0": False, "1": True}[re.search(r"^hasup_notify_failing (\d)", metrics, re.M)[1]]

            self.assertFalse(is_failing())
            receivers.webhook_status = 503
            db1.run("hasup switchover --to db2")
            wait_for("the metric", is_failing)
            self.assertIn("receiver webhook gets no notifications: HTTP 503", db3.run("hasup check", check=False).stdout)
            self.assertEqual(db2.run("hasup notify test webhook", check=False).returncode, 1)
            wait_for("a mail about the webhook", lambda: receivers.has_mail("WARNING: receiver webhook"))
            problem = ("HasupCheck", "receiver webhook gets no notifications")
            wait_for("two alerts", lambda: {problem, ("HasupActiveNodeChanged", "db2 has taken over from db1")} <= alerts())
            self.assertEqual(receivers.posts, [])

            receivers.webhook_status = 200
            db2.run("hasup notify test webhook")
            receivers.expect("active_node", "db2 has taken over from db1", timeout=10)
            receivers.expect("problem", "receiver webhook")
            receivers.expect_all_resolved(hosts)
            self.assertFalse(is_failing())
            wait_for("the end of the alert", lambda: problem not in alerts())

            # Another node delivers if the Raft leader's node cannot.
            leader = raft_leader(hosts)
            rule = f"chain out {{ type filter hook output priority 0; ip daddr {receivers.address} reject; }}"
            leader.run("nft -f -", input=f"table ip test {{\n{rule}\n}}\n")
            db1.run("hasup switchover --to db3")
            receivers.expect("active_node", "db3 has taken over from db2", timeout=60)
            leader.run("nft delete table ip test")

            # A message that is refused does not block the later ones.
            receivers.refused_text = "db1 has taken over"
            db1.run("hasup switchover --to db1")
            wait_for("a replacement", lambda: any("has refused" in it["text"] for it in receivers.events()), 120)
            db1.run("hasup switchover --to db3")
            receivers.expect("active_node", "db3 has taken over from db1", timeout=60)
            self.assertTrue(any(post["lost"] for post in receivers.posts))

            # Heartbeats outlast one node, and end with the quorum.
            leader = raft_leader(hosts)
            leader.power_off()
            beats = len(receivers.heartbeats)
            wait_for("more heartbeats", lambda: len(receivers.heartbeats) > beats + 2)
            others = [host for host in hosts if host is not leader]
            last = raft_leader(others)
            next(host for host in others if host is not last).power_off()
            lost_at = time.monotonic()
            receivers.expect("problem", f"{last.name} has no quorum")
            self.assertLess(receivers.heartbeats[-1], lost_at + 1)

    def test_restored_cluster_sends_nothing_until_the_original_is_gone(self):
        with Network() as net:
            old, new = net.boot("old"), net.boot("new")
            for host in (old, new):
                host.install_hasup()
            old.run(f"hasup start --host-ip {old.address} --no-postgres")
            receivers = Receivers(net)
            receivers.add_to(old)
            old.run("hasup notify add heartbeat --every 1s", input=f"http://{receivers.address}:8080/ping")
            owner = old.output("stat -c %U /var/lib/hasup")
            old.run(f"install -d -o {owner} /srv/share/backups; hasup backup enable /srv/share/backups")
            old.power_off()
            for received in (receivers.mails, receivers.posts, receivers.heartbeats):
                received.clear()

            new.run(f"hasup start --host-ip {new.address} --from /srv/share/backups")
            self.assertIn("--confirm-original-gone", new.run("hasup notify test", check=False).stderr)
            # The hold's own warning would be sent within this time.
            with self.assertRaises(AssertionError):
                wait_for("anything", lambda: receivers.mails or receivers.posts or receivers.heartbeats, timeout=20)
            new.run("hasup restore --confirm-original-gone")
            receivers.expect("problem", "this restored cluster has no backups")
            self.assertTrue(receivers.heartbeats)
