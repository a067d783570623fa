"""Tests the Ansible role's major upgrade against a mock of hasup, as each release of Debian has only one PostgreSQL."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from test_ansible import EXAMPLE
from tiers import extended

PLAYBOOK = """
- hosts: hasup
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: hasup, tasks_from: major_upgrade}
"""
# Keeps the cluster's state in files next to itself. As hasup does, it refuses --finish if there was no upgrade.
MOCK = r"""#!/bin/sh
echo "$*" >>"$0.log"
changed=false
case $4 in
    17) [ -e "$0.upgraded" ] || { touch "$0.upgraded" "$0.held"; changed=true; } ;;
    --finish) rm "$0.held" || exit 3; changed=true ;;
esac
[ -e "$0.held" ] && way_back='"db3"' || way_back=null
printf '{"changed": %s, "way_back": %s, "catching_up": [], "warnings": [{"nodes": [], "text": "a slot is lost"}]}' \
    "$changed" "$way_back"
"""


class MajorUpgrade(unittest.TestCase):
    def setUp(self):
        if not shutil.which("ansible-playbook"):
            self.skipTest("Ansible is not installed")
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.directory / "site.yml").write_text(PLAYBOOK)
        (self.directory / "inventory").write_text("[hasup]\ndb1 ansible_connection=local\n")
        (self.directory / "hasup").write_text(MOCK)
        (self.directory / "hasup").chmod(0o755)

    def play(self, **variables):
        """Runs the tasks, and returns the number of those that have changed something, and the output."""
        environment = {
            "PATH": f"{self.directory}:{os.environ['PATH']}",
            "ANSIBLE_HOME": str(self.directory),
            "ANSIBLE_ROLES_PATH": str(EXAMPLE / "roles"),
            "LC_ALL": "C.UTF-8",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        words = ["ansible-playbook", "--inventory", "inventory", "site.yml", "--extra-vars", json.dumps(variables)]
        done = subprocess.run(
            words, cwd=self.directory, env=os.environ | environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return int(re.findall(r" changed=(\d+)", done.stdout)[0]), done.stdout

    @extended
    def test_upgrade_and_finish_each_happen_once(self):
        self.assertEqual(self.play(hasup_postgres_upgrade_finish=True)[0], 0)

        upgrade = {"hasup_postgres_major": 17, "hasup_postgres_upgrade_flags": ["--max-pause=1m"]}
        changed, output = self.play(**upgrade)
        self.assertEqual(changed, 1)
        self.assertIn("a slot is lost", output)
        self.assertIn("--json postgres upgrade 17 --yes --max-pause=1m\n", (self.directory / "hasup.log").read_text())

        self.assertEqual(self.play(**upgrade)[0], 0)
        self.assertTrue((self.directory / "hasup.held").exists())

        self.assertEqual([self.play(**upgrade, hasup_postgres_upgrade_finish=True)[0] for _ in range(2)], [1, 0])
