"""Clusters on loopback addresses for the benchmark scripts, whose first argument is the hasup to measure."""

import contextlib
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

HASUP = sys.argv[1]
BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))


def run(*words: object, user: str | None = None) -> str:
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, cwd="/", user=user, group=user)
    if done.returncode != 0:
        sys.exit(f"figures: {' '.join(map(str, words))} failed: {done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"figures: timed out waiting for {what}")
        time.sleep(0.05)


def postgres_dir(path: Path) -> Path:
    path.mkdir(mode=0o700)
    shutil.chown(path, "postgres", "postgres")
    return path


class Node:
    """A hasup node on its own loopback address."""

    def __init__(self, root: Path, number: int) -> None:
        self.name, self.host, self.dir = f"n{number}", f"127.50.0.{number}", root / f"n{number}"
        self.dir.mkdir(mode=0o755)
        settings = {"node_name": self.name, "host_ip": self.host, "data_dir": self.dir / "data"}
        settings |= {"run_dir": self.dir / "run", "services_dir": self.dir / "services"}
        text = "".join(f'{name} = "{value}"\n' for name, value in settings.items())
        text += f"[postgres]\nport = {5500 + number}\n"
        (self.dir / "node.toml").write_text(text)
        self.psql = ["-h", str(self.dir / "data/sock"), "-p", str(5500 + number)]
        self.daemon: subprocess.Popen[bytes] | None = None

    def words(self, *words: object) -> list[str]:
        return [HASUP, "--config", str(self.dir / "node.toml"), *map(str, words)]

    def json(self, *words: object) -> Any:
        return json.loads(run(*self.words("--json", *words)))

    def status(self) -> Any:
        status = json.loads(subprocess.run(self.words("--json", "status"), capture_output=True).stdout or "{}")
        return status if status.get("me") == self.name else {}

    def launch(self, *words: object) -> None:
        with open(self.dir / "log", "ab") as log:
            self.daemon = subprocess.Popen(self.words(*words, "--foreground"), stdout=log, stderr=log, cwd="/")
        wait_for(f"{self.name} to start", lambda: self.status().get("state") in ("active", "standby"))

    def sql(self, statement: str) -> str:
        return run(BIN / "psql", *self.psql, "-XAtqc", statement, user="postgres").strip()

    def kill(self) -> None:
        """Kills every process whose command line names the node's directory. PostgreSQL dies with its guard."""
        if self.daemon:
            # The daemon goes first, as it would restart the others.
            self.daemon.kill()
            self.daemon.wait()
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"{self.dir}/".encode() in (entry / "cmdline").read_bytes():
                    os.kill(int(entry.name), signal.SIGKILL)


@contextlib.contextmanager
def cluster(size: int) -> Iterator[tuple[Path, list[Node]]]:
    with tempfile.TemporaryDirectory(prefix="hasup-fig.", dir="/var/tmp") as name:
        root = Path(name)
        root.chmod(0o755)
        nodes = [Node(root, number) for number in range(1, size + 1)]
        try:
            nodes[0].launch("start")
            for node in nodes[1:]:
                token = node.dir / "token"
                token.write_text(nodes[0].json("token", "create")["join_token"])
                node.launch("join", nodes[0].host, "--token-file", token)
            yield root, nodes
        finally:
            for node in nodes:
                node.kill()


def report(name: str, own: list[float], other: list[float], beside: str, unit: str) -> None:
    ratios = [one / two for one, two in zip(own, other)]
    margin = 2 * statistics.stdev(ratios) / len(ratios) ** 0.5 if len(ratios) > 1 else 0
    print(
        f"{name}: {statistics.median(own):.2f} {unit}; {beside}: {statistics.median(other):.2f} {unit}; "
        f"mean ratio {statistics.mean(ratios):.3f} ± {margin:.3f} ({len(ratios)} pairs)",
        flush=True,
    )
