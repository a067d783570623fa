"""Tests that a database returns on a new machine from a real S3 server and a real SFTP server."""

import json
import os
import unittest
from pathlib import Path

from hosts import Network, wait_for
from tiers import extended

RCLONE = Path(os.environ.get("HASUP_TEST_TOOLS", "/opt/hasup-test-tools"), "rclone/bin/rclone")
LONG_LEASE = "--options check_ttl_multiplier=4"


class BackupTargets(unittest.TestCase):
    def back_up_and_restore(self, net, target, lose_history=None):
        """Restores rows from the base backup and from the WAL archive, and a key, after the original has died.

        `lose_history` deletes the timeline history files in the target.
        """
        original, successor = net.boot("db1"), net.boot("db2")
        for host in original, successor:
            host.install("pgbackrest", "openssh-client")
            host.install_hasup()
        original.run(f"hasup start --host-ip {original.address} {LONG_LEASE}")
        original.sql("create table orders as select generate_series(1, 1000) as id")
        original.run("hasup kv put color green")
        original.run(f"hasup backup enable {target} --wal-within 2s")
        if lose_history:
            original.run("systemctl stop hasup && systemctl start hasup")
            wait_for("a new timeline", lambda: original.sql("select pg_is_in_recovery()") == "f", 120)
        original.sql("insert into orders select generate_series(1001, 2000)")
        written_at = int(original.output("date +%s"))

        def is_restorable():
            status = json.loads(original.output("hasup backup status --json"))
            return any(span["until"] > written_at for span in status["restorable"])

        wait_for("the rows to be archived", is_restorable, 120)
        original.power_off()
        if lose_history:
            lose_history()
        successor.run(f"hasup start --host-ip {successor.address} --from {target}")
        self.assertEqual(successor.sql("select count(distinct id) from orders"), "2000")
        self.assertEqual(successor.output("hasup kv get color"), "green")

    @unittest.skipUnless(RCLONE.exists(), "rclone is not installed; run scripts/setup extended")
    def test_s3(self):
        with Network("trixie") as net:
            address = net.client.address
            certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
            net.client.run(
                f"""cd {net.share}
                {certificate} -keyout ca.key -out ca.crt -subj /CN=ca
                {certificate} -keyout s3.key -out s3.crt -subj /CN=s3 -CA ca.crt -CAkey ca.key \
                    -addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE
                install -m 600 <(printf 'test-key\ntest-secret\n') credentials
                mkdir -p ../s3/backups"""
            )
            flags = f"--config '' --auth-key test-key,test-secret --cert s3.crt --key s3.key --addr {address}:9000"
            net.client.spawn(f"cd {net.share} && exec {RCLONE} serve s3 ../s3 {flags}")
            wait_for("the S3 server", lambda: net.client.run(f": </dev/tcp/{address}/9000"))
            files = "--s3-ca-file /srv/share/ca.crt --credentials-file /srv/share/credentials"
            self.back_up_and_restore(net, f"s3://backups/shop --s3-endpoint {address}:9000 {files}")

    @extended
    def test_sftp(self):
        with Network("trixie") as net:
            nas = net.boot("nas")
            nas.install("openssh-server")
            nas.run(
                """useradd --create-home keeper
                ssh-keygen -q -t ed25519 -N '' -f /srv/share/key
                install -D -m 644 /srv/share/key.pub /home/keeper/.ssh/authorized_keys
                install -d -o keeper /srv/backups/shop
                systemctl start ssh
                cat /etc/ssh/ssh_host_*_key.pub >/srv/share/host-keys"""
            )
            files = "--ssh-key-file /srv/share/key --ssh-host-key /srv/share/host-keys"
            target = f"sftp://keeper@{nas.address}/srv/backups/shop {files}"
            self.back_up_and_restore(net, target, lambda: nas.run("rm /srv/backups/shop/database/archive/*/*/*.history"))
