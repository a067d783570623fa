"""Finds the lints and tests that a change of the sources can affect, for `scripts/test --changed`."""

import json
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from catalog import output_of
from jobs import REPOSITORY

# The paths that are no part of a crate's build, unless a crate names them. Any other path outside the crates, such as a
# manifest or a lint's configuration, may affect everything.
LOOSE_PATHS = r"README\.md|LICENSE|examples/|scripts/|src/manual/|raft-tests/(runner/|systemd/|distribution)"

# The paths that each check of scripts/check reads. Tidy reads all paths, and runs as a test.
LINTED_PATHS = {
    "format": r".*\.rs$",
    "shellcheck": r".*\.sh$|scripts/|examples/container/|raft-tests/(systemd/(run|boot)|distribution)$",
    "pyflakes": r".*\.py$|scripts/",
    "mypy": r".*\.py$|scripts/",
    "ansible-lint": r"examples/ansible/",
    "eslint": r".*\.js$",
    "tsc": r".*\.js$",
    "clippy": r".*(\.rs|\.clippy\.toml|Cargo\.toml)$",
}


def process(modules: str) -> set[str]:
    return {f"process::{module}" for module in modules.split()}


# End-to-end tests are selected by the start of their names.
ALL_END_TO_END = {"process::", "cluster::", "clients::", "postgres::", "systemd::", "demo::"}
FAILOVER = process("cluster switchover failover witness removal rewind recover minority pause rebuild")
FAILOVER |= {"cluster::", "demo::"}
CONSUL = {"clients::", "cluster::consul"} | process("consul agent_ client_agents login")
BACKUP = {"systemd::test_backup"} | process("backup restore upgrade_by_backup major_upgrade_backup")
SERVICES = process("services root declared jobs no_postgres files join_files")
SERVICES |= {"cluster::no_postgres", "cluster::active_standby"}
# The end-to-end tests that concern a path, from the first row that matches its start. A path without a row concerns all.
END_TO_END_TESTS: dict[str, set[str]] = {
    r".*(/tests/|tests\.rs$)|LICENSE|raft-tests/((decide|sim|storage|load|format-pins|runner)/|tidy\.rs)": set(),
    r"scripts/(figures|benchmark_|screenshot|ui_session|fix|check)": set(),
    r"src/manual/trouble": process("manual") | {"systemd::test_trouble"},
    r"README\.md|src/manual/": process("manual"),
    r"src/core/ha/": FAILOVER,
    r"src/consul/|src/hasup/daemon/agent|src/core/data-dir/(agent_server|health_socket)": CONSUL,
    r"src/database/(backup|restore)/|src/node/backup|src/operator/cli/commands/(backup|restore|start_from)": BACKUP,
    r"src/host/(files|services)/": SERVICES | process("backup_files") | {"systemd::"},
    r"src/host/checks/": CONSUL | SERVICES,
    r"src/database/pool/|src/(node/links|operator/cli/commands)/pool": process("pool pool_sharing") | {"systemd::test_pool"},
    r"src/database/roles/|src/(node/links|operator/cli/commands)/roles": process("applications"),
    r"src/database/upgrade/": {"postgres::upgrade"} | process("major_upgrade"),
    r"src/database/relay/": process("local_ports connections pool read_lag"),
    r"src/operator/notify/|src/(node|operator/cli/commands)/notify": process("notify") | {"systemd::test_notify"},
    r"src/operator/ui/": process("ui"),
    r"src/chaos/": {"cluster::", "demo::"} | process("drill"),
    r"examples/ansible/": {"clients::ansible", "systemd::test_ansible"},
    r"raft-tests/cluster/": {"cluster::"},
    r"raft-tests/clients/": {"clients::"},
    r"raft-tests/postgres/": {"postgres::"},
    r"raft-tests/systemd/": {"systemd::"},
    # The suite `clients` shares the helpers of `process`.
    r"raft-tests/process/": {"process::", "clients::"},
}


@dataclass(frozen=True)
class Package:
    # The directory of its manifest, relative to the repository.
    directory: str
    # The packages of the workspace that it or its tests use.
    dependencies: frozenset[str]


@dataclass
class Selection:
    """The lints and tests that a change can affect."""

    lints: set[str] = field(default_factory=set)
    # The directories of the packages whose unit tests are affected.
    directories: set[str] = field(default_factory=set)
    has_decision_tests: bool = False
    has_runner_tests: bool = False
    # The starts of the names of end-to-end tests.
    end_to_end: set[str] = field(default_factory=set)

    def end_to_end_pattern(self) -> str:
        return f"^({'|'.join(sorted(self.end_to_end))})"


def changed_paths(revision: str) -> list[str]:
    """Returns the paths that differ between `revision` and the working tree, with both paths of a moved file."""
    tracked = output_of(["git", "diff", "--name-only", "--no-renames", "-z", "--end-of-options", revision, "--"])
    untracked = output_of(["git", "ls-files", "--others", "--exclude-standard", "-z"])
    return sorted(set(f"{tracked}{untracked}".split("\0")) - {""})


def workspace_packages() -> dict[str, Package]:
    metadata = json.loads(output_of(["cargo", "metadata", "--no-deps", "--locked", "--format-version=1"]))
    return {
        package["name"]: Package(
            str(Path(package["manifest_path"]).parent.relative_to(REPOSITORY)),
            frozenset(dependency["name"] for dependency in package["dependencies"] if "path" in dependency),
        )
        for package in metadata["packages"]
    }


def sources_that_name(path: str) -> list[str]:
    """Returns the Rust files that may include or read `path`. They name the manual's pages only by their directory."""
    name = "manual/" if path.startswith("src/manual/") else "/".join(PurePosixPath(path).parts[:2])
    sources = (source for top in ("src", "raft-tests") for source in (REPOSITORY / top).rglob("*.rs"))
    return [str(source.relative_to(REPOSITORY)) for source in sources if name in source.read_text()]


def owner_of(path: str, packages: dict[str, Package]) -> str | None:
    """Returns the innermost package whose directory holds `path`."""
    owners = [name for name, package in packages.items() if path.startswith(f"{package.directory}/")]
    return max(owners, key=lambda name: len(packages[name].directory)) if owners else None


def with_dependents(changed: set[str], packages: dict[str, Package]) -> set[str]:
    dependents = {name for name, package in packages.items() if package.dependencies & changed}
    return changed if dependents <= changed else with_dependents(changed | dependents, packages)


def select(
    paths: Iterable[str], packages: dict[str, Package], readers_of: Callable[[str], list[str]] = sources_that_name
) -> Selection:
    selection = Selection()
    changed: set[str] = set()

    for path in paths:
        owner = owner_of(path, packages)
        if re.match(LOOSE_PATHS, path):
            changed |= {name for reader in readers_of(path) if (name := owner_of(reader, packages))}
        elif owner:
            changed.add(owner)
        else:
            directories = {package.directory for package in packages.values()}
            return Selection(set(LINTED_PATHS), directories, True, True, set(ALL_END_TO_END))

        # The simulator plays the schedules of the tests on hosts.
        if path.startswith("raft-tests/cluster/schedules/"):
            changed.add("sim-tests")
        selection.lints |= {lint for lint, pattern in LINTED_PATHS.items() if re.match(pattern, path)}
        selection.has_decision_tests |= path.startswith("raft-tests/decide/")
        selection.has_runner_tests |= path.startswith("raft-tests/runner/")
        rows = (tests for pattern, tests in END_TO_END_TESTS.items() if re.match(pattern, path))
        selection.end_to_end |= next(rows, ALL_END_TO_END)

    affected = with_dependents(changed, packages)
    selection.directories = {packages[name].directory for name in affected}
    selection.has_decision_tests |= "hasup-ha" in affected
    return selection


def end_to_end_files(selection: Selection) -> list[str]:
    """Returns the selected end-to-end tests by file, as in `process::backup`, which needs no build."""
    tests = REPOSITORY / "raft-tests"
    sources = [source for suite in ("process", "cluster", "clients", "postgres") for source in (tests / suite).glob("*.rs")]
    files = [source for source in sources if re.search(r"#\[(tokio::)?test", source.read_text())]
    names = [f"{file.parent.name}::{file.stem}" for file in [*files, *(tests / "systemd").glob("test_*.py")]]
    return sorted(name for name in [*names, "demo::smoke"] if name.startswith(tuple(selection.end_to_end)))
