"""Three-node systems in network namespaces, and the client that measures their write gaps."""

import contextlib
import ctypes
import itertools
import os
import select
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmark_cluster import BIN, HASUP, Failure, Node, Session, form, query, run, wait_for

FAULTS = {"power": "the active machine loses power", "killed": "PostgreSQL is killed", "switchover": "switchover"}
# The promotion by hand waits this long after a power loss. The lease of a new hasup cluster is 1 s, and counts from the
# last heartbeat, which is 0.05 s old on average.
DETECTION_SECONDS = 0.95
WRITE_INTERVAL_SECONDS = 0.005
VIRTUAL_IP = "10.98.0.100"
PASSWORD = "benchmark"
# The peers get the settings of hasup that shorten a takeover, and none that lengthen it, such as `archive_mode`.
PEER_SETTINGS = {"ssl": "on", "wal_log_hints": "on", "wal_keep_size": "256MB", "wal_retrieve_retry_interval": "100ms"}
PEER_HBA = [
    "local all all trust",
    "hostssl all app all scram-sha-256",
    "hostssl all postgres all trust",
    "hostssl replication postgres all trust",
]

LIBC = ctypes.CDLL(None, use_errno=True)


class Host:
    """A machine: a network namespace on the bridge, and a directory."""

    def __init__(self, root: Path, network: int, number: int) -> None:
        self.name, self.address, self.namespace = f"n{number}", f"10.98.{network}.{number}", f"h{network}{number}"
        self.dir = root / self.name
        self.dir.mkdir(mode=0o755, parents=True)
        self.pgdata = self.dir / "data/pgdata"
        self.inside = ["ip", "netns", "exec", self.namespace]
        self.children: list[subprocess.Popen[bytes]] = []
        self.bridge = "br0"
        self.wirefilter: subprocess.Popen[bytes] | None = None
        run("ip", "netns", "add", self.namespace)
        run("ip", "link", "add", self.namespace, "type", "veth", "peer", "name", "eth0", "netns", self.namespace)
        run(*self.inside, "ip", "link", "set", "lo", "up")
        run(*self.inside, "ip", "link", "set", "eth0", "up")
        self.power_on()

    def power_on(self) -> None:
        run(*self.inside, "ip", "address", "flush", "eth0")
        run(*self.inside, "ip", "address", "add", f"{self.address}/16", "dev", "eth0")
        run("ip", "link", "set", self.namespace, "master", self.bridge, "up")

    def delay(self, milliseconds: int) -> None:
        """Delays the packets that leave this host, with `wirefilter` between two bridges as in the chaos harness."""
        if self.wirefilter and self.wirefilter.stdin:
            os.write(self.wirefilter.stdin.fileno(), f"delay LR {milliseconds}\n".encode())
            return

        inner, outer = f"a-{self.namespace}", f"b-{self.namespace}"
        self.bridge = f"w-{self.namespace}"
        run("ip", "link", "add", self.bridge, "up", "type", "bridge")
        for device, bridge in (inner, self.bridge), (outer, "br0"):
            run("ip", "tuntap", "add", "dev", device, "mode", "tap")
            run("ip", "link", "set", device, "master", bridge, "up")
        (self.dir / "wire").write_text(f"tap://{inner}\n")

        words = ["wirefilter", "-v", f"{self.dir}/wire:tap://{outer}", "--delay", f"LR{milliseconds}"]
        with open(self.dir / "wirefilter.log", "ab") as log:
            # A real network does not wait for the servers' CPU time.
            self.wirefilter = subprocess.Popen(["chrt", "1", *words], stdin=subprocess.PIPE, stdout=log, stderr=log)
        wait_for("wirefilter", lambda: "state UP" in run("ip", "link", "show", outer), 0.005)
        run("ip", "link", "set", self.namespace, "master", self.bridge)

    def power_off(self) -> None:
        """Disconnects the host before its processes die, so that nobody is told that a connection has closed."""
        run("ip", "link", "set", self.namespace, "nomaster")
        while pids := run("ip", "netns", "pids", self.namespace).split():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            while self.children:
                self.children.pop().wait()

    def spawn(self, log: str, *words: object) -> None:
        with open(self.dir / f"{log}.log", "ab") as file:
            command = [*self.inside, *map(str, words)]
            self.children.append(subprocess.Popen(command, stdout=file, stderr=file, cwd="/", start_new_session=True))

    def enter(self) -> None:
        """Moves the calling thread onto this host."""
        with open(f"/run/netns/{self.namespace}") as namespace:
            if LIBC.setns(namespace.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), "setns")

    def postmaster(self) -> int:
        return int((self.pgdata / "postmaster.pid").read_text().split()[0])


class System(ABC):
    """Three hosts that run a primary and two standbys. A commit waits for one standby."""

    name: str
    # The longest period of the system's regular work that a fault could be in step with.
    period_seconds = 0.2

    def __init__(self, root: Path, network: int) -> None:
        self.root = root
        self.hosts = [Host(root, network, number) for number in (1, 2, 3)]
        self.password = PASSWORD
        # The settings with which PostgreSQL first starts.
        self.settings: dict[str, str] = {}
        self.acknowledged: set[int] = set()

    def dsn(self, host: Host) -> str:
        limits = "connect_timeout=2 tcp_user_timeout=2000 keepalives_idle=1 keepalives_interval=1"
        return f"host={host.address} user=app dbname=app password={self.password} sslmode=require {limits}"

    @abstractmethod
    def form(self) -> None:
        """Starts the cluster, with the role and database `app`."""

    @abstractmethod
    def healthy_primary(self) -> Host | None:
        """Returns the primary's host if the cluster is ready for the next fault."""

    @abstractmethod
    def switch_over(self, primary: Host) -> None:
        """Moves the primary to another host."""

    @abstractmethod
    def repair(self, fault: str, former: Host) -> None:
        """Starts what `fault` has stopped on the host of the former primary."""

    def configure(self, settings: dict[str, str]) -> None:
        """Changes PostgreSQL's settings on all hosts, and restarts it."""
        raise NotImplementedError(self.name)

    def inject(self, fault: str, primary: Host) -> None:
        if fault == "power":
            primary.power_off()
        elif fault == "killed":
            os.kill(primary.postmaster(), signal.SIGKILL)
        else:
            self.switch_over(primary)

    def settle(self) -> Host:
        return wait_for(f"{self.name} to be healthy", self.healthy_primary)

    def count_lost_rows(self) -> int:
        rows = query(self.dsn(self.settle()), "select string_agg(id::text, ' ') from written")
        return len(self.acknowledged - set(map(int, rows.split())))


class Hasup(System):
    name = "hasup"

    def __init__(self, root: Path, network: int = 1) -> None:
        super().__init__(root, network)
        self.nodes = {host: Node(root, number, host.address, host.inside) for number, host in enumerate(self.hosts, 1)}

    def command(self, host: Host, *words: object) -> str:
        return run(*self.nodes[host].words(*words)).strip()

    def start_root(self, host: Host) -> None:
        (host.dir / "declared.toml").write_text(f'[[address]]\nname = "front"\nip = "{VIRTUAL_IP}/16"\n')
        places = ["--services-dir", host.dir / "services", "--state-dir", host.dir / "state", "--user", "postgres"]
        host.spawn("root", HASUP, "root", "--declared", host.dir / "declared.toml", *places)

    def form(self) -> None:
        first = self.hosts[0]
        for host in self.hosts:
            self.start_root(host)
        form(list(self.nodes.values()))
        self.command(first, "options", "set", "role_changes_per_hour=1000")
        self.password = wait_for("the password", (first.dir / "data/postgres/app.password").read_text).strip()

    def healthy_primary(self) -> Host | None:
        for host in self.hosts:
            status = self.nodes[host].status()
            if status.get("state") not in ("active", "standby") or status["cluster"]["losses_survived"] != 1:
                return None
            if status["raft_leader"] in (None, status["active"]):
                return None
        return next(host for host in self.hosts if host.name == status["active"])

    def switch_over(self, primary: Host) -> None:
        self.command(primary, "switchover")

    def configure(self, settings: dict[str, str]) -> None:
        self.command(self.settle(), "postgres", "set", *(f"{name}={value}" for name, value in settings.items()))
        self.command(self.settle(), "postgres", "restart")

    def repair(self, fault: str, former: Host) -> None:
        if fault == "power":
            self.start_root(former)
            self.nodes[former].launch("run")


class Peer(System):
    """A system that hasup is compared with."""

    AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"]

    def __init__(self, root: Path, network: int) -> None:
        super().__init__(root, network)
        key, certificate = root / "server.key", root / "server.crt"
        curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        run("openssl", "req", "-x509", *curve, "-nodes", "-subj", "/CN=peer", "-keyout", key, "-out", certificate)
        run("chown", "-R", "postgres:postgres", root)
        self.settings = PEER_SETTINGS | {"ssl_key_file": str(key), "ssl_cert_file": str(certificate)}

    def superuser_dsn(self, host: Host) -> str:
        return f"host={host.address} user=postgres sslmode=require connect_timeout=2"

    def create_application(self, primary: Host) -> None:
        query(self.superuser_dsn(primary), f"create role app login password '{PASSWORD}'")
        query(self.superuser_dsn(primary), "create database app owner app")

    def has_two_standbys(self, primary: Host) -> bool:
        sql = """select count(*) = 2 and bool_or(sync_state <> 'async') from pg_stat_replication
                 where state = 'streaming' and replay_lsn >= pg_current_wal_flush_lsn()"""
        return query(self.superuser_dsn(primary), sql) == "t"


class ByHand(Peer):
    """The least that any tool must do: a script that is connected in advance, is told of the fault, and asks nobody."""

    name = "by hand"

    def __init__(self, root: Path, network: int = 2) -> None:
        super().__init__(root, network)
        self.primary = self.hosts[0]
        self.sessions: dict[Host, Session] = {}
        self.threads = ThreadPoolExecutor()

    def upstream(self, host: Host) -> str:
        return f"{self.superuser_dsn(self.primary)} application_name={host.name}"

    def start(self, host: Host) -> None:
        host.spawn("postgres", *self.AS_POSTGRES, BIN / "postgres", "-D", host.pgdata, "-k", host.dir)
        self.sessions[host] = wait_for(f"PostgreSQL on {host.name}", lambda: Session(self.superuser_dsn(host)), 0.02)

    def stop(self, host: Host) -> None:
        # `pg_ctl stop` would poll only ten times a second.
        process = os.pidfd_open(host.postmaster())
        signal.pidfd_send_signal(process, signal.SIGINT)
        select.select([process], [], [])
        os.close(process)

    def copy(self, host: Host) -> None:
        flags = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        run(BIN / "pg_basebackup", "-D", host.pgdata, *flags, "-d", self.upstream(host), user="postgres")
        self.start(host)

    def form(self) -> None:
        data = self.primary.pgdata
        run(BIN / "initdb", "-D", data, "--data-checksums", "--wal-segsize=4", user="postgres")
        settings = self.settings | {"listen_addresses": "*", "synchronous_standby_names": "ANY 1 (n1, n2, n3)"}
        # A new standby then starts seconds sooner.
        settings["recovery_init_sync_method"] = "syncfs"
        with open(data / "postgresql.conf", "a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in settings.items())
        (data / "pg_hba.conf").write_text("\n".join(PEER_HBA) + "\n")
        self.start(self.primary)
        for host in self.hosts[1:]:
            self.copy(host)
        self.create_application(self.primary)

    def healthy_primary(self) -> Host | None:
        return self.primary if self.has_two_standbys(self.primary) else None

    def switch_over(self, primary: Host) -> None:
        # The last checkpoint writes what has changed during the others.
        for host in [primary, *(host for host in self.hosts if host is not primary), primary]:
            self.sessions[host].value("checkpoint")
        self.stop(primary)

    def configure(self, settings: dict[str, str]) -> None:
        # The standbys have no slots.
        settings = settings | {"wal_keep_size": settings["max_wal_size"]}
        for host in self.hosts:
            for name, value in settings.items():
                self.sessions[host].value(f"alter system set {name} = '{value}'")
            self.stop(host)
            self.start(host)

    def inject(self, fault: str, primary: Host) -> None:
        began = time.monotonic()
        super().inject(fault, primary)
        standbys = [host for host in self.hosts if host is not primary]
        if fault == "power":
            time.sleep(max(0, began + DETECTION_SECONDS - time.monotonic()))
        elif fault == "killed":
            # The WAL senders outlive the postmaster for a moment.
            ended = "select count(*) = 0 from pg_stat_wal_receiver where status = 'streaming'"
            wait_for("the end of WAL", lambda: all(self.sessions[it].value(ended) == "t" for it in standbys), 0.001)
        position = "select pg_last_wal_receive_lsn() - '0/0'"
        received = dict(zip(standbys, self.threads.map(lambda it: int(self.sessions[it].value(position)), standbys)))
        other, self.primary = sorted(standbys, key=received.__getitem__)
        promoting = self.threads.submit(self.sessions[self.primary].value, "select pg_promote(wait => false)")
        self.sessions[other].value(f"alter system set primary_conninfo = '{self.upstream(other)}'")
        self.sessions[other].value("select pg_reload_conf()")
        promoting.result()

    def repair(self, fault: str, former: Host) -> None:
        self.sessions.pop(former).close()
        while former.children:
            former.children.pop().wait()
        if fault == "switchover":
            (former.pgdata / "standby.signal").touch()
            with open(former.pgdata / "postgresql.auto.conf", "a") as file:
                file.write(f"primary_conninfo = '{self.upstream(former)}'\n")
            return self.start(former)

        # Deleting it now would keep the disk busy during the next measurement.
        former.pgdata.rename(former.pgdata.with_name(f"former-{time.monotonic_ns()}"))
        self.copy(former)


class Client:
    """Inserts a row every few milliseconds, and records when each is acknowledged."""

    row_ids = itertools.count()

    def __init__(self, system: System, dsns: list[str], host: Host | None = None) -> None:
        """With one string in `dsns`, reconnects as an application does. With one for each server, watches them all
        and connects to whichever is promoted, so that the client's timeouts are no part of the gap."""
        self.system, self.is_watching, self.is_stopped = system, len(dsns) > 1, False
        # The time of each acknowledgement, and the time at which its connection was opened.
        self.writes: list[tuple[float, float]] = []
        for dsn in dsns:
            threading.Thread(target=self.work, args=(dsn, host), daemon=True).start()

    def work(self, dsn: str, host: Host | None) -> None:
        if host:
            host.enter()
        while not self.is_stopped:
            try:
                if self.is_watching:
                    self.wait_for_promotion(dsn)
                self.write(dsn)
            except Failure:
                # A refused connection costs the server a process, which would slow its shutdown.
                time.sleep(0.1 if self.is_watching else WRITE_INTERVAL_SECONDS)

    def wait_for_promotion(self, dsn: str) -> None:
        with contextlib.closing(Session(dsn)) as session:
            while not self.is_stopped and session.value("select pg_is_in_recovery()") == "t":
                time.sleep(WRITE_INTERVAL_SECONDS)

    def write(self, dsn: str) -> None:
        with contextlib.closing(Session(dsn)) as session:
            opened = time.monotonic()
            while not self.is_stopped:
                row = next(self.row_ids)
                session.value(f"insert into written values ({row})")
                self.writes.append((time.monotonic(), opened))
                self.system.acknowledged.add(row)
                time.sleep(WRITE_INTERVAL_SECONDS)

    def has_written_steadily(self, since: float) -> bool:
        """Returns whether connections that were opened after `since` have had 20 rows acknowledged."""
        return sum(opened > since for _, opened in list(self.writes)) >= 20

    def longest_gap_ms(self, since: float) -> float:
        times = sorted(at for at, _ in self.writes)
        return 1000 * max(later - earlier for earlier, later in zip(times, times[1:]) if later > since)


def measure(system: System, fault: str, primary: Host, clients: list[Client], warm_up: float = 0.3) -> list[float]:
    """Injects `fault`, and returns the longest time that each client went without an acknowledgement."""
    wait_for("the clients to write", lambda: all(client.has_written_steadily(0) for client in clients))
    # A varying delay keeps the fault out of step with the systems' periodic work.
    time.sleep(warm_up + os.urandom(1)[0] / 256 * system.period_seconds)
    began = time.monotonic()
    system.inject(fault, primary)
    wait_for(f"{system.name} to accept writes", lambda: all(client.has_written_steadily(began) for client in clients))
    for client in clients:
        client.is_stopped = True
    gaps = [client.longest_gap_ms(began) for client in clients]
    if fault == "power":
        primary.power_on()
    system.repair(fault, primary)
    if lost := system.count_lost_rows():
        raise Failure(f"{system.name} has lost {lost} acknowledged rows: {FAULTS[fault]}")
    return gaps


def measure_write_gap(system: System, fault: str) -> float:
    primary = system.settle()
    os.sync()
    return measure(system, fault, primary, [Client(system, [system.dsn(host) for host in system.hosts])])[0]


def spread(values: list[float], digits: int = 0) -> str:
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def print_row(*cells: object) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


@contextlib.contextmanager
def network() -> Iterator[Path]:
    """Creates the bridge and a directory, which is kept if the benchmark fails."""
    os.makedirs("/run/netns", exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
    run("ip", "link", "set", "lo", "up")
    # Without a fixed hardware address, a bridge changes its own when a port leaves.
    run("ip", "link", "add", "br0", "up", "address", "02:00:00:00:00:01", "type", "bridge")
    run("ip", "address", "add", "10.98.0.254/16", "dev", "br0")
    root = Path(tempfile.mkdtemp(prefix="hasup-fig.", dir="/var/tmp"))
    root.chmod(0o755)
    # libpq fails if it cannot look for a client certificate in the home directory.
    os.environ["HOME"] = str(root)
    try:
        yield root
    except Failure as error:
        sys.exit(f"figures: {error}\nThe logs are in {root}")
    shutil.rmtree(root)


def form_all(systems: list[System]) -> None:
    """Forms hasup, which comes first, and then its peers with the same amount of shared memory."""
    hasup, *peers = systems
    hasup.form()
    # Each checkpoint scans all buffers, and a shutdown frees them.
    buffers = query(hasup.dsn(hasup.settle()), "show shared_buffers")
    for peer in peers:
        peer.settings["shared_buffers"] = buffers
    with ThreadPoolExecutor() as pool:
        for forming in [pool.submit(peer.form) for peer in peers]:
            forming.result()
    for system in systems:
        query(system.dsn(system.settle()), "create table written (id bigint primary key)")


def enter_own_namespaces() -> None:
    """Runs this script again in new namespaces, unless it is there. Every server then ends with the PID namespace."""
    if os.getppid() != 1 or not os.environ.get("OWN_NAMESPACES"):
        namespaces = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        os.environ["OWN_NAMESPACES"] = "1"
        # The first process is a shell, which reaps orphans.
        os.execvp("unshare", [*namespaces, "sh", "-c", '"$@"; exit', "sh", *sys.argv])
