"""Tests that clients are told of a failover, and do not depend on their own timeouts."""

import select
import socket
import unittest

from hosts import SUBNET, Network, active_host, wait_for, wait_until_healthy
from tiers import extended

VIRTUAL_IP = f"{SUBNET}.100"
LOG_LEVEL = 'log.level = "info,hasup::node::links::address_clients=debug"'
LISTEN = 'postgres.listen = ["0.0.0.0"]'


def declare_address(hosts, settings):
    """Declares the virtual IP address, restarts each node with the lines `settings`, and returns the active host."""
    for host in hosts:
        host.write("/etc/hasup/declared.toml", f'[[address]]\nname = "front"\nip = "{VIRTUAL_IP}/24"\n')
        host.run("systemctl restart hasup-root")
        for line in settings:
            host.run(f"sed -i '1i {line}' /etc/hasup/hasup.toml")
        host.run("systemctl stop hasup && systemctl start hasup")
        # The cluster need not be healthy yet, as a standby that lacks the declaration is not ready to take over.
        wait_for("all nodes", lambda: sorted(it.status()["state"] for it in hosts) == ["active", "standby", "standby"])
    wait_until_healthy(hosts)
    active = active_host(hosts)
    wait_for("the address", lambda: VIRTUAL_IP in active.output("ip address"))
    return active


class ClientWaits(unittest.TestCase):
    def assert_idle_client_is_reset(self, hosts, lost):
        # A listener that never accepts is enough: the kernel completes the handshake.
        listen = "socket S, 2, 1, 0; bind S, pack(q(Sna12), 2, 9000, q()); listen S, 9; sleep"
        lost.run(f"systemd-run perl -e '{listen}'")
        wait_for("the listener", lambda: ":9000" in lost.output("ss -ltn"))
        # This client has no keepalive and sends nothing, so it would never notice the loss by itself.
        client = self.enterContext(socket.create_connection((VIRTUAL_IP, 9000), timeout=30))
        for host in set(hosts) - {lost}:
            find = "journalctl -u hasup -o cat | grep 'connections to its addresses.*count=1'"
            wait_for(f"{host.name} to know the client", lambda: host.output(find))
        self.assertFalse(select.select([client], [], [], 0)[0])
        lost.power_off()
        with self.assertRaises(ConnectionResetError):
            client.recv(1)

    def test_idle_client_of_a_virtual_address_is_reset_after_a_power_loss(self):
        with Network() as net:
            hosts = net.cluster()
            lost = declare_address(hosts, [LOG_LEVEL, LISTEN])
            wait_for("the address in the string", lambda: f"@{VIRTUAL_IP}:" in lost.output("hasup dsn"))
            self.assertIn("tcp_user_timeout=2000&", lost.output("hasup dsn"))
            self.assertIn("tcp_user_timeout=1300&", lost.output("hasup dsn --no-address"))
            self.assert_idle_client_is_reset(hosts, lost)

    @extended
    def test_idle_client_is_reset_in_a_cluster_without_a_database(self):
        with Network("trixie") as net:
            hosts = net.cluster("--no-postgres --options check_ttl_multiplier=2")
            self.assert_idle_client_is_reset(hosts, declare_address(hosts, [LOG_LEVEL]))
