"""Installs what is missing, and runs a tier of hasup's tests. Without an option, it runs the standard tier.

The last line is `N passed, M failed, K skipped`. A test that lacks a tool or a privilege is skipped with the reason. If the
variable CI is set, it fails instead, unless .ci/allowed-skips lists it. Logs stay in target/test-logs.
"""

import argparse
import os
import re
import signal
import sys
import time
from pathlib import Path

from catalog import HASUP, PARTS, TARGET, CatalogError, find_jobs, output_of, program_under_test
from jobs import REPOSITORY, Result, Status, fail_unlisted_skip
from scheduler import Scheduler

LOG_TAIL_LINES = 60


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/test", description=__doc__)
    parser.add_argument("--standard", action="store_true", help="run the standard tier as well as the other ones named")
    parser.add_argument("--extended", action="store_true", help="run the end-to-end tests with real counterparts")
    parts = f"run every part in turn, or only these: {', '.join(PARTS)}"
    parser.add_argument("--full", nargs="*", choices=PARTS, metavar="PART", help=parts)
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the tests whose name matches")
    parser.add_argument("--jobs", type=int, metavar="N", help="run N tests at once, whatever the machine's load is")
    parser.add_argument("--list", action="store_true", help="print the part and name of each test, and run none")
    arguments = parser.parse_args()
    if arguments.jobs is not None and arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    try:
        re.compile(arguments.only)
    except re.error as error:
        parser.error(f"--only is not a regular expression: {error}")
    return arguments


def plan_rounds(arguments: argparse.Namespace) -> list[list[str]]:
    """Returns the parts to run. Those of one round run side by side."""
    tiers = [tier for tier in ("standard", "extended") if getattr(arguments, tier)]
    if arguments.full is None:
        return [tiers or ["standard"]]
    return [[part] for part in dict.fromkeys(tiers + (arguments.full or PARTS))]


def set_up(parts: set[str]) -> None:
    output_of(["scripts/setup", "full" if parts - {"standard", "extended"} else min(parts)])
    os.environ["PATH"] = f"{output_of(['scripts/toolchain']).strip()}:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ["HASUP_TEST_BINARY"] = HASUP


def format_counts(results: list[Result]) -> str:
    return ", ".join(f"{sum(result.status is status for result in results)} {status.value}" for status in Status)


def describe(result: Result) -> str:
    return f"{result.test}: {result.reason}" if result.reason else result.test


class Report:
    """The results of a run."""

    def __init__(self) -> None:
        self.results: list[Result] = []
        self.failed_logs: set[Path] = set()
        self.round_summaries: list[str] = []

    def run_round(self, parts: list[str], pattern: str, limit: int | None) -> None:
        os.environ["HASUP_TEST_BINARY"] = program_under_test(parts)
        started_at, first = time.monotonic(), len(self.results)
        logs, allowed_skips = TARGET / "test-logs", (REPOSITORY / ".ci/allowed-skips").read_text()
        jobs = find_jobs(parts, pattern)
        logs.mkdir(exist_ok=True)
        for run, result in Scheduler(jobs, logs, limit).run():
            if os.environ.get("CI"):
                result = fail_unlisted_skip(result, allowed_skips)
            clock = time.strftime("%H:%M:%S", time.gmtime(time.monotonic() - started_at))
            print(f"{clock} {result.status.value:7} {run.seconds():6.1f} s  {describe(result)}", flush=True)
            if result.status is Status.FAILED:
                self.failed_logs.add(run.log)
            if result.status is Status.FAILED or not result.test.startswith("build::"):
                self.results.append(result)
        minutes = (time.monotonic() - started_at) / 60
        self.round_summaries.append(f"{' and '.join(parts)}, {minutes:.1f} minutes: {format_counts(self.results[first:])}")

    def print(self) -> None:
        for log in sorted(self.failed_logs):
            lines = log.read_text(errors="replace").splitlines()
            # The logs of a test's nodes may follow its panic.
            panic = next((number for number, line in enumerate(lines) if " panicked at " in line), -LOG_TAIL_LINES)
            print(f"\n== {log}", *(line[:1500] for line in lines[panic:][:LOG_TAIL_LINES]), sep="\n")
        print()
        for status in (Status.SKIPPED, Status.FAILED):
            for result in self.results:
                if result.status is status:
                    print(f"{status.value}: {describe(result)}")
        print(*self.round_summaries, format_counts(self.results), sep="\n")


def main() -> int:
    arguments, report = parse_arguments(), Report()
    rounds = plan_rounds(arguments)
    all_parts = [part for parts in rounds for part in parts]
    for kind in (signal.SIGINT, signal.SIGTERM):
        signal.signal(kind, signal.default_int_handler)
    try:
        set_up(set(all_parts))
        if arguments.list:
            for found in find_jobs(all_parts, arguments.only):
                for job in found.successors() if found.name.startswith("build::") else [found]:
                    print(*(f"{job.part} {test}" for test in job.tests), sep="\n")
            return 0
        for parts in rounds:
            report.run_round(parts, arguments.only, arguments.jobs)
        if not report.results:
            raise CatalogError("no test matches; `scripts/test --full --list` prints all names")
    except (CatalogError, KeyboardInterrupt) as error:
        report.results.append(Result("scripts/test", Status.FAILED, str(error) or "interrupted"))
    report.print()
    return int(any(result.status is Status.FAILED for result in report.results))


if __name__ == "__main__":
    sys.exit(main())
