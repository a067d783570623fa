"""Clusters for the benchmark scripts, whose first argument is the hasup to measure."""

import contextlib
import ctypes
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
HASUP = os.path.abspath(sys.argv[1]) if sys.argv[1:] else sys.exit("figures: name the hasup to measure")
BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))

LIBPQ = ctypes.CDLL("libpq.so.5")
LIBPQ.PQconnectdb.restype = LIBPQ.PQexec.restype = ctypes.c_void_p
LIBPQ.PQgetvalue.restype = LIBPQ.PQerrorMessage.restype = ctypes.c_char_p
CONNECTION_OK, PGRES_COMMAND_OK, PGRES_TUPLES_OK = 0, 1, 2
IGNORE_NOTICE = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_char_p)(lambda argument, message: None)


class Failure(Exception):
    """A command, connection or query failed."""


class Session:
    """A libpq connection."""

    def __init__(self, dsn: str) -> None:
        self.handle = ctypes.c_void_p(LIBPQ.PQconnectdb(dsn.encode()))
        if LIBPQ.PQstatus(self.handle) != CONNECTION_OK:
            message = LIBPQ.PQerrorMessage(self.handle).decode()
            self.close()
            raise Failure(message)
        LIBPQ.PQsetNoticeProcessor(self.handle, IGNORE_NOTICE, None)

    def value(self, sql: str) -> str:
        result = ctypes.c_void_p(LIBPQ.PQexec(self.handle, sql.encode()))
        try:
            if LIBPQ.PQresultStatus(result) not in (PGRES_COMMAND_OK, PGRES_TUPLES_OK):
                raise Failure(LIBPQ.PQerrorMessage(self.handle).decode())
            return str(LIBPQ.PQgetvalue(result, 0, 0).decode()) if LIBPQ.PQntuples(result) else ""
        finally:
            LIBPQ.PQclear(result)

    def close(self) -> None:
        LIBPQ.PQfinish(self.handle)


def query(dsn: str, sql: str) -> str:
    with contextlib.closing(Session(dsn)) as session:
        return session.value(sql)


def run(*words: object, user: str | None = None) -> str:
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, cwd="/", user=user, group=user)
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, words))} failed: {done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], T | None], interval: float = 0.05) -> T:
    deadline, last = time.monotonic() + 600, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (Failure, OSError) as error:
            last = f": {error}"
        time.sleep(interval)
    raise Failure(f"timed out waiting for {what}{last}")


def postgres_dir(path: Path) -> Path:
    path.mkdir(mode=0o700)
    shutil.chown(path, "postgres", "postgres")
    return path


class Node:
    """A hasup node on its own loopback address, or at `host` in the network namespace that the command `inside` enters."""

    def __init__(self, root: Path, number: int, host: str = "", inside: Sequence[str] = ()) -> None:
        self.name, self.host, self.dir = f"n{number}", host or f"127.50.0.{number}", root / f"n{number}"
        self.inside, port = inside, 5432 if inside else 5500 + number
        self.dir.mkdir(mode=0o755, exist_ok=True)
        settings = {"node_name": self.name, "host_ip": self.host, "data_dir": self.dir / "data"}
        settings |= {"run_dir": self.dir / "run", "services_dir": self.dir / "services"}
        text = "".join(f'{name} = "{value}"\n' for name, value in settings.items())
        text += f"[postgres]\nport = {port}\n" + ('listen = ["0.0.0.0"]\n' if inside else "")
        (self.dir / "node.toml").write_text(text)
        self.psql = ["-h", str(self.dir / "data/sock"), "-p", str(port)]
        self.daemon: subprocess.Popen[bytes] | None = None

    def words(self, *words: object) -> list[str]:
        return [*self.inside, HASUP, "--config", str(self.dir / "node.toml"), *map(str, words)]

    def json(self, *words: object) -> Any:
        return json.loads(run(*self.words("--json", *words)))

    def status(self) -> Any:
        status = json.loads(subprocess.run(self.words("--json", "status"), capture_output=True).stdout or "{}")
        return status if status.get("me") == self.name else {}

    def launch(self, *words: object) -> None:
        with open(self.dir / "log", "ab") as log:
            command = self.words(*words, "--foreground")
            self.daemon = subprocess.Popen(command, stdout=log, stderr=log, cwd="/", start_new_session=bool(self.inside))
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


def form(nodes: list[Node]) -> None:
    nodes[0].launch("start")
    for node in nodes[1:]:
        token = node.dir / "token"
        token.touch(mode=0o600)
        token.write_text(nodes[0].json("token", "create")["join_token"])
        node.launch("join", nodes[0].host, "--token-file", token)


@contextlib.contextmanager
def cluster(size: int) -> Iterator[tuple[Path, list[Node]]]:
    with tempfile.TemporaryDirectory(prefix="hasup-fig.", dir="/var/tmp") as name:
        root = Path(name)
        root.chmod(0o755)
        nodes = [Node(root, number) for number in range(1, size + 1)]
        try:
            form(nodes)
            yield root, nodes
        except Failure as error:
            sys.exit(f"figures: {error}")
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
