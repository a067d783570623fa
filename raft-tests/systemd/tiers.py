"""The tiers of the tests with systemd. A test runs only with `scripts/test --full`, unless it is marked `@extended`.

As a program, this prints one line for each group of tests that share a cluster: their tier and their names.
"""

import importlib
import unittest
from collections import defaultdict
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")


def extended(test: T) -> T:
    """Moves a test to `scripts/test --extended`. That tier has only the hosts of Debian 13."""
    setattr(test, "tier", "extended")
    return test


def main() -> None:
    groups: dict[tuple[str, object], list[str]] = defaultdict(list)
    for path in sorted(Path(__file__).parent.glob("test_*.py")):
        for case in vars(importlib.import_module(path.stem)).values():
            if not (isinstance(case, type) and issubclass(case, unittest.TestCase) and case.__module__ == path.stem):
                continue
            shares_cluster = case.setUpClass.__qualname__ != "TestCase.setUpClass"
            for method in unittest.defaultTestLoader.getTestCaseNames(case):
                name, tier = f"{path.stem}.{case.__name__}.{method}", getattr(getattr(case, method), "tier", "full")
                groups[tier, case if shares_cluster else name].append(name)
    for (tier, _), names in groups.items():
        print(tier, *names)


if __name__ == "__main__":
    main()
