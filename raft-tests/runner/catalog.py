"""Finds every test and check, and assigns each to a tier or to a part of `--full`.

A Rust test is in the standard tier, unless it has `#[ignore = "extended"]` or `#[ignore = "full"]`. A function that
only borrows the test harness has `#[ignore = "not a test: …"]`. Any other `#[ignore]` is an error.
"""

import dataclasses
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from jobs import REPOSITORY, Harness, Job, Lane

TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
CHOSEN_HASUP = os.environ.get("HASUP_TEST_BINARY")
HASUP = CHOSEN_HASUP or str(TARGET / "release/hasup")
# The builds of tests, in the order in which they run. Only the last one links hasup.
UNIT_BUILD, SIMULATOR_BUILD, PROGRAM_BUILD = "build::unit-tests", "build::simulator", "build::programs"
BUILDS = {
    UNIT_BUILD: "scripts/cargo test --no-run --lib --test decide --test tidy",
    SIMULATOR_BUILD: "scripts/cargo --simulator test --no-run --lib",
    PROGRAM_BUILD: "scripts/cargo build --bins --test *",
}
# The job that installs the third-party programs. Like a build, it counts in the results only if it fails.
TOOLS_BUILD = "build::tools"
# The build that each suite needs. All other suites are unit tests, which are named after their crate.
SUITE_BUILDS: dict[str, str | None] = {"decide": UNIT_BUILD, "tidy": UNIT_BUILD, "check": None, "runner": None}
SUITE_BUILDS |= dict.fromkeys(["sim", "storage", "simulator"], SIMULATOR_BUILD)
SUITE_BUILDS |= dict.fromkeys(["process", "cluster", "clients", "postgres", "ipv6"], PROGRAM_BUILD)
SUITE_BUILDS |= dict.fromkeys(["systemd", "demo", "distribution"], PROGRAM_BUILD)
# A background job may get no CPU time until the other jobs have ended.
BACKGROUND_TIMEOUT_SECONDS = 3 * 60 * 60
# The mutation test of the checkers runs for over half an hour.
PART_TIMEOUT_SECONDS = 60 * 60

# Tests outside the suite `cluster` that follow a schedule or measure durations.
TIMED = (
    r"process::(check_timing::(?!single_node)|drill::|haproxy::haproxy_follows|busy_database::reports_that_block_replay)"
    r"|process::read_lag::(open_transaction|readers_return)"
    r"|storage::(compaction::|large_snapshot::snapshot_of_a_million)"
    r"|.*(last_as_long_as_the_budget|released_promptly|within_a_second_of_its_deadline)"
)
# The tests of the suite `cluster` in the tier `full` that judge no duration. None in the other tiers does.
UNTIMED_CLUSTER = r"cluster::(upgraded|active_standby|features::(?!fence_))"
# The tests that run the build with mutations.
MUTATED = r"cluster::(timed::clocks|mutations::every_checker_detects)"
# A Rust test of the tier `full` is in the first part that matches the start of its name.
FULL_PARTS = {
    "upgrades": r".*_0_\d+_0",
    "arm64": r".*_arm64_",
    "backup": r"process::(backup|restore)",
    "clients": r"clients::",
    "networks": r"cluster::timed::.*(cut|one_way|bridge|ipv6|names|addresses|translated|packets|network|ring|minority|recovered)",
    "schedules": r"cluster::timed::(?!clocks)",
    "checkers": r"cluster::",
    "endurance": r"process::(failover_series|large_join|switchover_kills|kept_database::salvage|consul::lock_has_one)",
    "timing": TIMED,
    "models": r"sim::|storage::|hasup_",
    "process": r"",
}
# The modules of raft-tests/systemd whose tests of the tier `full` are not in the part `systemd`.
SYSTEMD_PARTS = {"test_pool": "pool", "test_packages": "package", "test_container": "package"}
TIERS = ["standard", "extended"]
PARTS = [*TIERS, *FULL_PARTS, "systemd", "pool", "ipv6", "simulator", "package"]
# The parts with tests of the simulator's build.
SIMULATOR_PARTS = {"standard", "timing", "models", "simulator"}
# The parts that test the package's program. Limits on durations are stated for it, and it takes far less CPU time.
OPTIMIZED_PARTS = set(PARTS) - {*TIERS, "models", "simulator", "package", "arm64"}

FEW_SEEDS = {"HASUP_SIM_SEEDS": "400", "HASUP_SIM_OUTSIDER_SEEDS": "100", "HASUP_SIM_RAFT_SEEDS": "20"}
MANY_SEEDS = {"HASUP_SIM_SEEDS": "25000", "HASUP_SIM_OUTSIDER_SEEDS": "5000", "HASUP_SIM_RAFT_SEEDS": "1000"}
MANY_SEEDS |= {"HASUP_SIM_FILE_SEEDS": "60", "HASUP_SIM_SITE_SEEDS": "20000"}
# The tests of the simulator that take their number of seeds from those variables.
SEEDED = (
    r"sim::(every_invariant|formation::|no_database::|non_members::clones|real_raft::real_raft|schedules::every"
    r"|sites::two_sites)"
)
# The tests that run again over IPv6. Together they reach the places where a node parses, prints or binds an address.
DUAL_STACK = (
    r"process::(cluster::(single_node|cluster_grows)|access_rules::node_without|login::printed_dsn|adopt::adoption_preserves"
    r"|backup::|rewind::diverged|raft_repair::|recover::after_recovery|blocked_writes::advice_for_common|notify::"
    r"|certificate_renewal::sighup|ui::operator_sees|startup_checks::(start_is_refused_if|join_reports))"
    r"|cluster::untimed::active_is_cut"
)


class CatalogError(Exception):
    """The tests cannot be built or listed."""


def output_of(command: list[str]) -> str:
    done = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        raise CatalogError(f"`{' '.join(command[:12])}` exited with status {done.returncode}")
    return done.stdout


def setup_tier(parts: list[str]) -> str:
    """Returns the argument with which scripts/setup installs what `parts` need."""
    return "full" if set(parts) - set(TIERS) else min(parts)


def build_package_if_needed(parts: list[str]) -> None:
    if not CHOSEN_HASUP and OPTIMIZED_PARTS.intersection(parts):
        output_of(["scripts/package"])


def read_tiers(executable: str) -> dict[str, str]:
    """Returns the tier of each test of a Rust test binary."""

    def names(*flags: str) -> list[str]:
        return re.findall(r"^(\S+): test$", output_of([executable, "--list", *flags]), re.MULTILINE)

    tiers, ignored = dict.fromkeys(names(), "standard"), names("--ignored")
    # The harness prints the reasons only when it is asked to run the tests.
    report = output_of([executable, "--exact", *ignored]) if ignored else ""
    reasons = dict(re.findall(r"^test (\S+) \.\.\. ignored, (.*)$", report, re.MULTILINE))
    for name in ignored:
        tiers[name] = reasons.get(name, "")
        if tiers[name].startswith("not a test: "):
            del tiers[name]
        elif tiers[name] not in ("extended", "full"):
            raise CatalogError(f'{name} would never run: mark it #[ignore = "extended"] or #[ignore = "full"]')
    return tiers


def lane_of(name: str, tier: str, build: str) -> Lane:
    if re.match(TIMED, name):
        return Lane.ALONE
    if name.startswith("cluster::"):
        return Lane.HOSTS if tier != "full" or re.match(UNTIMED_CLUSTER, name) else Lane.ALONE
    if name.startswith("sim::"):
        return Lane.BACKGROUND
    return Lane.QUICK if build != PROGRAM_BUILD and tier == "standard" else Lane.SHARED


def variants_of(name: str, tier: str) -> list[str]:
    """Returns the other builds of hasup that a test runs, by their names in scripts/build-variant."""
    releases = [f"0.{minor}.0" for minor in re.findall(r"_0_(\d+)_0", name)] if tier != "standard" else []
    return releases + ["mutations"] * bool(re.match(MUTATED, name)) + ["arm64"] * ("_arm64_" in name)


def rust_tests(build: str, line: str) -> Iterator[Job]:
    """Yields a job for each test of the executable that `line`, from the output of `build`, announces."""
    if not line.startswith('{"reason":"compiler-artifact"'):
        return
    artifact = json.loads(line)
    executable = artifact["executable"]
    suite = artifact["target"]["name"].removesuffix("_tests")
    if not (executable and artifact["profile"]["test"]) or (build == PROGRAM_BUILD and suite in ("decide", "tidy")):
        return

    for test, tier in read_tiers(executable).items():
        name = f"{suite}::{test}"
        part = next(part for part, pattern in FULL_PARTS.items() if re.match(pattern, name))
        job = Job(
            [name],
            part if tier == "full" else tier,
            [executable, "--exact", test, "--include-ignored", "--nocapture"],
            lane_of(name, tier, build),
            Harness.LIBTEST,
            Path(artifact["manifest_path"]).parent,
            # The chaos harness creates its own namespaces, and checks that it leaves none on the machine.
            is_isolated=suite in ("process", "clients", "postgres"),
        )
        if build == PROGRAM_BUILD:
            job.after = (PROGRAM_BUILD, *(f"build::{variant}" for variant in variants_of(name, tier)))
        if suite == "sim":
            job.environment = {name: os.environ.get(name, seeds) for name, seeds in FEW_SEEDS.items()}
        yield job

        if re.match(SEEDED, name):
            yield repeated(job, "simulator", MANY_SEEDS)
        if re.match(DUAL_STACK, name):
            yield repeated(job, "ipv6", {"HASUP_TEST_ADDRESSES": "ipv6"})


def repeated(job: Job, part: str, environment: dict[str, str]) -> Job:
    return dataclasses.replace(job, tests=[f"{part}::{job.name}"], part=part, environment=environment)


def systemd_tests() -> Iterator[Job]:
    script = str(REPOSITORY / "raft-tests/systemd/run")
    for line in output_of([script, "--list"]).splitlines():
        tier, *tests = line.split()
        names = [f"systemd::{test}" for test in tests]
        part = SYSTEMD_PARTS.get(tests[0].partition(".")[0], "systemd") if tier == "full" else tier
        # pgbench takes all CPU time, so the nodes of a test beside it would stall for over a second.
        lane = Lane.HOSTS if tier != "full" and "pgbench" in line else Lane.SHARED
        yield Job(names, part, [script, *tests], lane, Harness.UNITTEST, after=(PROGRAM_BUILD,), weight=2)


def other_jobs() -> Iterator[Job]:
    # The rules of `tidy` run as tests.
    for check in sorted(set(output_of(["scripts/check", "--list"]).split()) - {"tidy"}):
        # rustdoc takes minutes, and finds only broken links.
        part = "package" if check == "documentation" else "standard"
        lane = Lane.BUILD if check.startswith(("clippy", "documentation")) else Lane.QUICK
        yield Job([f"check::{check}"], part, ["scripts/check", check], lane)
    yield Job(["runner::self_test"], "standard", [sys.executable, "-m", "unittest"], Lane.QUICK, directory=Path(__file__).parent)
    smoke = ["raft-tests/distribution", "smoke", HASUP]
    yield Job(["demo::smoke"], "standard", smoke, Lane.HOSTS, after=(PROGRAM_BUILD,))
    for check in ("package", "install"):
        yield Job([f"distribution::{check}"], "package", ["raft-tests/distribution", check], Lane.ALONE)
    yield Job(["distribution::arm64"], "arm64", ["raft-tests/distribution", "arm64"], Lane.ALONE)


def builds_for(parts: list[str], pattern: str) -> list[str]:
    """Returns the builds that the tests of `parts` need. A pattern such as `process::join` names its only suite."""
    builds = [build for build in BUILDS if build != SIMULATOR_BUILD or SIMULATOR_PARTS.intersection(parts)]
    if set(TIERS).issubset(parts):
        # The end-to-end tests of both tiers take longest by far, and leave enough CPU time to compile the simulator.
        builds.sort(key=lambda build: build == SIMULATOR_BUILD)
    suite = re.fullmatch(r"\^?(\w+)::(\([^()]*\)|[^|()])*", pattern)
    if suite and (suite[1] in SUITE_BUILDS or suite[1].startswith("hasup")):
        return [build for build in builds if build == SUITE_BUILDS.get(suite[1], UNIT_BUILD)]
    return builds


def find_jobs(parts: list[str], builds: list[str], is_wanted: Callable[[Job], bool]) -> list[Job]:
    """Returns the wanted jobs of `parts` that are known without a build, and `builds`, which announce the others."""
    planned_builds = set(BUILDS)

    def select(found: Iterable[Job]) -> list[Job]:
        jobs = [job for job in found if job.part in parts and is_wanted(job)]
        for job in list(jobs):
            for build in sorted(set(job.after) - planned_builds):
                planned_builds.add(build)
                jobs.append(Job([build], job.part, ["scripts/build-variant", build.partition("::")[2]], Lane.BUILD))
        return [with_settings(job) for job in jobs]

    def build_job(build: str) -> Job:
        command = [*BUILDS[build].split(), "--message-format=json-render-diagnostics"]
        return with_settings(Job([build], "", command, Lane.BUILD, discover=lambda line: select(rust_tests(build, line))))

    jobs = [build_job(build) for build in builds] + select(other_jobs())
    if {"extended", "systemd", *SYSTEMD_PARTS.values()}.intersection(parts):
        jobs += select(systemd_tests())
    if (tier := setup_tier(parts)) != "standard":
        command = ["scripts/setup-tools", tier]
        jobs.append(Job([TOOLS_BUILD], parts[0], command, Lane.TOOLS, timeout_seconds=BACKGROUND_TIMEOUT_SECONDS))
    return jobs


def with_settings(job: Job) -> Job:
    """Gives `job` the timeout, the program under test and the wait for tools that follow from its lane and its part."""
    # The end-to-end tests of the standard tier use some tools too, if they are installed.
    if job.part not in ("", "standard") or PROGRAM_BUILD in job.after:
        job.after += (TOOLS_BUILD,)
    if job.lane in (Lane.BUILD, Lane.BACKGROUND):
        job.timeout_seconds = BACKGROUND_TIMEOUT_SECONDS
    elif job.part not in TIERS:
        job.timeout_seconds = PART_TIMEOUT_SECONDS
    is_optimized = job.part in OPTIMIZED_PARTS and not CHOSEN_HASUP
    job.environment = job.environment | {"HASUP_TEST_BINARY": str(TARGET / "dist/hasup") if is_optimized else HASUP}
    return job
