"""Tests that every end-to-end file, or its feature, has a test in the tiers that CI runs: standard and extended."""

import re
import unittest
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
END_TO_END_FILES = ["process/**/*.rs", "cluster/**/*.rs", "clients/**/*.rs", "postgres/**/*.rs", "systemd/test_*.py"]
CI_TIERS = {"standard", "extended"}

# The files whose tests run only with `scripts/test --full`, and the reasons.
EXCEPTIONS = {
    "cluster/example.rs": "the example runs with the default lease, and its many clients starve on a busy machine",
    "systemd/test_ansible.py": "each test runs the whole playbook on three hosts, for minutes",
    "systemd/test_container.py": "its image needs buildah and a second Debian system",
}
# The files with further cases of a feature, for which CI has no time, and the file that tests that feature in CI.
FURTHER_CASES = {
    "clients/migration.rs": "process/consul_servers.rs",
    "clients/patroni.rs": "clients/vault.rs",
    "cluster/replayed.rs": "cluster/features.rs",
    "process/backup_archive.rs": "process/backup.rs",
    "process/backup_target_truth.rs": "process/backup.rs",
    "process/blocked_writes.rs": "process/alarms.rs",
    "process/broken_standby.rs": "process/impaired_successor.rs",
    "process/declared_health.rs": "process/declared.rs",
    "process/epoch_probe.rs": "process/recover.rs",
    "process/files_full_disk.rs": "process/files.rs",
    "process/join_from_backup.rs": "process/backup.rs",
    "process/kept_database.rs": "process/salvage.rs",
    "process/major_upgrade_backup.rs": "process/major_upgrade.rs",
    "process/manual_promotion.rs": "process/rewind.rs",
    "process/only_copy.rs": "process/recover.rs",
    "process/partition_salvage.rs": "process/minority.rs",
    "process/reachability.rs": "process/link_faults.rs",
    "process/recover_during_restore.rs": "process/recover.rs",
    "process/removal_guard.rs": "process/removal.rs",
    "process/repeated_commands.rs": "process/cluster.rs",
    "process/restore_extension.rs": "process/restore.rs",
    "process/restore_put_back.rs": "process/restore.rs",
    "process/rolled_back.rs": "process/raft_repair.rs",
    "process/savepoints.rs": "process/process_failures.rs",
    "process/switchover_kills.rs": "process/switchover.rs",
    "process/unreadable_database_state.rs": "process/unreadable_state.rs",
    "process/upgrade_postgres.rs": "process/major_upgrade.rs",
    "process/user_slots.rs": "process/logical_replication.rs",
    "systemd/test_patroni.py": "process/adopt.rs",
    "systemd/test_removal.py": "process/removal.rs",
}

# The attributes or decorators of a function, with any comments between them, and the start of its name.
RUST_FUNCTION = re.compile(r"((?:^ *(?:#\[|//).*\n)+) *(?:async )?fn ", re.MULTILINE)
PYTHON_TEST = re.compile(r"((?:^ +[@#].*\n)*)^ +def test", re.MULTILINE)


def rust_tiers(source):
    """Returns the tiers of the tests in a Rust file."""
    tiers = set()
    for attributes in RUST_FUNCTION.findall(source):
        if re.search(r"^ *#\[(tokio::)?test\b", attributes, re.MULTILINE):
            ignore = re.search(r'^ *#\[ignore(?: = "(.*)")?', attributes, re.MULTILINE)
            tiers.add(ignore[1] if ignore else "standard")
    return tiers


def python_tiers(source):
    """Returns the tiers of the tests in a module of raft-tests/systemd."""
    decorators = PYTHON_TEST.findall(source)
    return {"extended" if re.search(r"^ +@extended$", lines, re.MULTILINE) else "full" for lines in decorators}


def tiers_of(path):
    return (rust_tiers if path.suffix == ".rs" else python_tiers)(path.read_text())


def files_without_a_test_in_ci():
    found = set()
    for path in (path for pattern in END_TO_END_FILES for path in TESTS.glob(pattern)):
        tiers = tiers_of(path)
        # A file without any test holds helpers.
        if tiers and not tiers & CI_TIERS:
            found.add(str(path.relative_to(TESTS)))
    return found


class Tiers(unittest.TestCase):
    def test_every_end_to_end_file_has_a_test_in_ci(self):
        missing = sorted(files_without_a_test_in_ci() - {*EXCEPTIONS, *FURTHER_CASES})
        self.assertEqual(missing, [], "give each of these files a short, untimed test in the extended tier")

    def test_every_exception_is_needed(self):
        self.assertEqual(sorted({*EXCEPTIONS, *FURTHER_CASES} - files_without_a_test_in_ci()), [])

    def test_further_cases_name_a_file_with_a_test_in_ci(self):
        self.assertEqual([name for name in FURTHER_CASES.values() if not tiers_of(TESTS / name) & CI_TIERS], [])

    def test_tiers_are_read_from_attributes_and_decorators(self):
        self.assertEqual(rust_tiers("/// A helper.\nfn start() {}\n"), set())
        self.assertEqual(rust_tiers("#[tokio::test]\nasync fn a() {}\n"), {"standard"})
        self.assertEqual(rust_tiers('#[ignore = "full"]\n// A comment.\n#[test]\nfn a() {}\n'), {"full"})
        self.assertEqual(python_tiers("    @extended\n    @skipIf(a)\n    def test_a(self):\n"), {"extended"})
        self.assertEqual(python_tiers("    # @extended\n    def test_a(self):\n"), {"full"})
