"""Tests the role's check of its variables, with Debian's Ansible and a recent one. That needs no host."""

import os
import subprocess
import tempfile
import textwrap
import unittest
from pathlib import Path

from hosts import REPOSITORY
from tiers import extended

RECENT = Path(os.environ.get("HASUP_TEST_TOOLS", "/opt/hasup-test-tools")) / "ansible/bin"
# The message of the step after the check, as the host cannot be reached.
ACCEPTED = "db1 cannot be inspected"
# The variables, and a part of the expected output. VAULTED stands for an encrypted value.
CASES = {
    "hasup_access_rule: x": "no variable hasup_access_rule.",
    "hasup_group: dbs": "not in the group dbs",
    "hasup_app_password: 1": "in quotes",
    "hasup_app_password: '{{ vault_forgotten }}'": "vault_forgotten",
    "hasup_postgres_settings: {search_path: [a, b]}": "as one string",
    "hasup_postgres_settings:": "Remove it to get the default",
    "hasup_backup_encrypt: ture": "hasup_backup_encrypt must be",
    "hasup_backup_target: true": "hasup_backup_target must be",
    "hasup_backup_target: VAULTED": "need hasup_recovery_key_file",
    "hasup_postgres_major: latest": "hasup_postgres_major must be",
    "hasup_pool: enabled": "hasup_pool must be",
    "hasup_pool_flags: --network": "hasup_pool_flags must be",
    "hasup_receivers: [{name: chat, state: removed}]": "Item 1 of hasup_receivers",
    "hasup_databases: {no: {}, shop: [citext]}": "does not read it as text. hasup_databases.shop must be a mapping",
    "{hasup_postgres_exporter: true, hasup_roles: {postgres_exporter: {}}}": "Remove that from hasup_roles",
    "{hasup_zone: 1, hasup_delay: 4}": "as a number or a boolean. hasup_delay must be",
    "hasup_delay: 4h": "Put a data node first",
    "hasup_app_password: VAULTED\nhasup_postgres_settings:\n  app.secret: VAULTED\n  work_mem:": ACCEPTED,
    "{hasup_zone: a, hasup_pool: 'yes', hasup_timeout: '60', hasup_backup_target: false, hasup_replace: db1, hasup_roles: {a: }}": ACCEPTED,
    "hasup_receivers: [{name: a, state: absent}, {name: b, arguments: [webhook], secret: x}]": ACCEPTED,
}


class Variables(unittest.TestCase):
    def check(self, programs):
        if not (programs / "ansible-playbook").exists():
            self.skipTest(f"{programs} has no Ansible")
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        password, variables = directory / "password", directory / "variables.yml"
        password.write_text("password")
        (directory / "hosts").write_text("[hasup]\ndb1 ansible_ssh_executable=/bin/false hasup_package=hasup.deb\n")

        def run(program, *arguments):
            command = [programs / program, *arguments, "--vault-password-file", password]
            environment = os.environ | {"ANSIBLE_HOME": str(directory), "LC_ALL": "C.UTF-8", "PYTHONDONTWRITEBYTECODE": "1"}
            return subprocess.run(command, env=environment, input="", capture_output=True, text=True).stdout

        vaulted = textwrap.indent(run("ansible-vault", "encrypt_string", "/c0nfidential"), " ").strip()
        for text, expected in CASES.items():
            variables.write_text(text.replace("VAULTED", vaulted))
            playbook = REPOSITORY / "examples/ansible/site.yml"
            output = run("ansible-playbook", "--inventory", directory / "hosts", "-e", f"@{variables}", playbook)
            self.assertIn(expected, output, text)
            self.assertEqual(ACCEPTED in output, expected == ACCEPTED, output)
            self.assertNotIn("c0nfidential", output)

    @extended
    def test_debians_ansible(self):
        self.check(Path("/usr/bin"))

    def test_recent_ansible(self):
        self.check(RECENT)
