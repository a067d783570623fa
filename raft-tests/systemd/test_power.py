"""Tests that a cluster from the Debian package returns by itself after power losses and reboots."""

import unittest

from hosts import Network, Writer, active_host, wait_for, wait_until_healthy
from tiers import extended


class Power(unittest.TestCase):
    def survives_power_loss_and_reboot(self, suite, start_flags=""):
        with Network(suite) as net:
            hosts = net.cluster(start_flags)
            with Writer(net.dsn(hosts[0])) as writer:
                lost = active_host(hosts)
                lost.power_off()
                writer.wait_for_write()
                lost.power_on()
                wait_until_healthy(hosts)

                rebooted = active_host(hosts)
                boots = rebooted.boots
                rebooted.run("systemctl reboot", check=False)
                wait_for("the reboot", lambda: rebooted.boots > boots)
                wait_until_healthy(hosts)
                writer.wait_for_write()
            self.assertGreaterEqual(len(writer.servers), 3, writer.servers)
            writer.assert_nothing_lost()

    def test_debian_12(self):
        self.survives_power_loss_and_reboot("bookworm")

    @extended
    def test_debian_13(self):
        # On a busy machine, the default lease could expire while the cluster forms.
        self.survives_power_loss_and_reboot("trixie", "--options check_ttl_multiplier=2")
