"""Tests that `hasup destroy` and a purge leave a clean host, by comparing it with its earlier state."""

import unittest

from hosts import SUBNET, Network, wait_for

# Every file with its type, mode, owner and link target, and the checksums of /etc. The paths that are left out belong
# to systemd, the journal, dpkg and the test.
STATE = r"""
find / /run /dev/shm /tmp -xdev \( -path /var/log/journal -o -path /run/log -o -path /run/systemd -o -path /run/token \
    -o -path '/var/lib/dpkg/*-old' -o -path '/var/cache/*' -o -path '*/systemd-private-*' \) -prune \
    -o -printf '%p %y %m %u:%g %l\n'
find /etc -type f -exec md5sum {} +
systemctl list-unit-files --no-legend | tr -s ' ' | sed 's/^/unit /'
systemctl list-units --no-legend --plain --type service,timer --state running,failed,waiting | cut -d ' ' -f 1
ip -br address
ss -Hltun | tr -s ' '
pgrep -a 'hasup|postgres|pgbouncer' || true
ipcs | grep ^0x || true
"""
# What `destroy` leaves to the purge.
ROOT_KEY = ["+/etc/hasup d ", "/etc/hasup/root.key"]
DECLARED = f"""
[[service]]
name = "shop"
unit = "shop.service"
runs = "active"

[[address]]
name = "front"
ip = "{SUBNET}.100/24"

[[files]]
name = "uploads"
path = "/srv/uploads"
on_change = {{ command = ["/bin/true"], user = "nobody" }}
"""


def state(host):
    return {line.strip() for line in host.output(STATE).splitlines()}


class Removal(unittest.TestCase):
    maxDiff = None

    def assert_unchanged(self, host, before, kept=()):
        """Asserts that the state differs only in lines that contain one of `kept`, and that each of those occurs."""
        after = state(host)
        changes = sorted([f"+{line}" for line in after - before] + [f"-{line}" for line in before - after])
        self.assertEqual([line for line in changes if not any(text in line for text in kept)], [], host.name)
        self.assertEqual([text for text in kept if not any(text in line for line in changes)], [], host.name)

    def leaves_a_clean_host(self, suite):
        with Network(suite) as net:
            host = net.boot("db1")
            bare = state(host)
            host.install_hasup()
            installed = state(host)
            host.run(f"hasup start --host-ip {host.address}; hasup token create")
            self.assertIn("root.key stays", host.output("hasup destroy --yes"))
            self.assert_unchanged(host, installed, ROOT_KEY)
            host.run("dpkg --purge hasup")
            self.assert_unchanged(host, bare)

            # A purge keeps the database of a node that was not destroyed, and says how to delete it.
            host.install_hasup()
            host.run(f"hasup start --host-ip {host.address}")
            advice = host.output("dpkg --purge hasup")
            host.run("test -f /var/lib/hasup/pgdata/PG_VERSION")
            host.run(advice.split("To delete them, run: ")[1].splitlines()[0])
            self.assert_unchanged(host, bare)

    def test_debian_12(self):
        self.leaves_a_clean_host("bookworm")

    def test_debian_13(self):
        self.leaves_a_clean_host("trixie")

    def test_pool_and_system_updates_leave_nothing(self):
        with Network() as net:
            host = net.boot("db1")
            host.install("pgbouncer", "unattended-upgrades")
            host.run("systemctl disable --now pgbouncer; rm -r /var/lib/apt/lists/*; unattended-upgrade")
            reboot = "Unattended-Upgrade::Automatic-Reboot"
            host.write("/etc/apt/apt.conf.d/99reboot", f'{reboot} "true";\n{reboot}-Time "+600";\n')
            host.run("touch /run/reboot-required")
            bare = state(host)

            def start():
                host.run(f"hasup start --host-ip {host.address} --options check_ttl_multiplier=3")
                host.run("hasup pool enable; hasup updates enable; /etc/hasup/updates/unattended-upgrade")
                host.run("pgrep pgbouncer; systemctl is-active hasup-reboot.timer")

            host.install_hasup()
            installed = state(host)
            start()
            host.run("hasup destroy --yes")
            self.assert_unchanged(host, installed, ROOT_KEY)
            start()
            host.run(host.output("dpkg --purge hasup").split("To delete them, run: ")[1].splitlines()[0])
            self.assert_unchanged(host, bare)

    def test_node_without_postgres_leaves_only_its_user(self):
        with Network() as net:
            host = net.boot("app1")
            bare = state(host)
            host.install_hasup()
            host.run(f"hasup start --no-postgres --host-ip {host.address}; hasup destroy --yes")
            self.assertIn("userdel hasup", host.output("dpkg --purge hasup"))
            host.run("userdel hasup")
            backups = [f"/etc/{name}-" for name in ("passwd", "shadow", "group", "gshadow", "subuid", "subgid")]
            differences = state(host) ^ bare
            self.assertEqual([line for line in differences if not any(name in line for name in backups)], [])

    def test_operators_files_stay(self):
        with Network() as net:
            db1, db2 = hosts = [net.boot("db1"), net.boot("db2")]
            for host in hosts:
                host.write("/etc/systemd/system/shop.service", "[Service]\nExecStart=/bin/sleep infinity\n")
                host.run("systemctl daemon-reload; install -d -o nobody /srv/uploads")
            bare = [state(host) for host in hosts]
            for host in hosts:
                host.install_hasup()
            db1.write("/etc/hasup/declared.toml", DECLARED)
            db1.run("runuser -u nobody -- sh -c 'echo mirrored >/srv/uploads/a'")
            db1.run(f"hasup start --host-ip {db1.address} --options check_ttl_multiplier=3")
            db2.write("/run/token", db1.output("hasup token create"), "600")
            db2.run(f"hasup join {db1.address} --host-ip {db2.address} --token-file /run/token")
            wait_for("the mirrored file", lambda: db2.output("cat /srv/uploads/a"))
            db2.run("runuser -u nobody -- sh -c 'echo only here >/srv/uploads/b'")
            preserved = "cat /var/lib/hasup-root/aside/uploads/*/b"
            wait_for("the preserved file", lambda: db2.output(preserved))
            wait_for("the address and the unit", lambda: db1.output("ip a | grep -F .100/ && systemctl is-active shop"))

            said = db2.output("hasup leave --yes; hasup destroy --yes")
            self.assertIn("stay in /var/lib/hasup-root/aside", said)
            self.assertIn("/etc/hasup/declared.toml stays", said)
            self.assertEqual(db2.output("ls /etc/hasup").split(), ["declared.toml", "root.key"])
            self.assertEqual(db2.output("ls /var/lib/hasup-root"), "aside")
            self.assertIn("stay in /var/lib/hasup-root/aside", db2.output("dpkg --purge hasup"))
            self.assertEqual(db2.output(preserved), "only here")
            self.assert_unchanged(db2, bare[1], ["+/srv/uploads/a ", "+/var/lib/hasup-root"])
            db1.run("hasup destroy --yes; dpkg --purge hasup")
            self.assert_unchanged(db1, bare[0], ["+/srv/uploads/a "])
