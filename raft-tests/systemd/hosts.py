"""Test hosts that boot Debian with systemd, each in its own namespaces, on a network that nothing else can reach.

While a `Network` is open, the test itself runs in the network namespace of its client, with this machine's files. So it
connects to the hosts directly, and the hosts reach the servers that it starts.

The Debian systems are built on first use, and kept in HASUP_TEST_HOSTS (default: /var/tmp/hasup-test-hosts).
"""

import contextlib
import ctypes
import fcntl
import json
import os
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import psycopg2  # type: ignore

T = TypeVar("T")
REPOSITORY = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("HASUP_TEST_HOSTS", "/var/tmp/hasup-test-hosts"))
PACKAGES = (
    "systemd,systemd-sysv,dbus,polkitd,libpam-systemd,iproute2,iputils-ping,procps,psmisc,curl,ca-certificates,"
    "postgresql,openssl,sudo,nftables"
)
ENVIRONMENT = ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8"]
SUBNET = "10.88.0"
MACHINE_NETWORK = os.open("/proc/self/ns/net", os.O_RDONLY)


def wait_for(what: str, condition: Callable[[], T], timeout: float = 60) -> T:
    """Returns the first true value of `condition`. A command that fails in it counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        last: object
        try:
            last = value = condition()
            if value:
                return value
        except CommandFailed as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout} s waiting for {what}; last result: {last}")
        time.sleep(0.2)


class CommandFailed(AssertionError):
    """A command exited with a status other than 0."""


def execute(
    words: list[str], check: bool = True, input: str | None = None, timeout: float = 180
) -> "subprocess.CompletedProcess[str]":
    done = subprocess.run(words, input=input or "", capture_output=True, text=True, errors="replace", timeout=timeout)
    if check and done.returncode:
        raise CommandFailed(f"`{shlex.join(words[-3:])}` exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done


def with_machine_network(words: list[str]) -> list[str]:
    return ["nsenter", f"--net=/proc/{os.getpid()}/fd/{MACHINE_NETWORK}", *words]


def enter_network(descriptor: int) -> None:
    """Moves this thread, and the threads and processes that it starts from now on, to a network namespace."""
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")


@contextlib.contextmanager
def locked(name: str) -> Iterator[None]:
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def base_system(suite: str) -> Path:
    """Returns a Debian system with PostgreSQL's programs but no database, and builds it if it is missing."""
    base, draft = CACHE / suite, CACHE / f"{suite}.draft"
    with locked(suite):
        if not base.exists():
            shutil.rmtree(draft, ignore_errors=True)
            debootstrap = ["debootstrap", "--variant=minbase", f"--include={PACKAGES}", suite, str(draft)]
            execute(with_machine_network(["unshare", "--mount", *debootstrap]), timeout=1800)
            prepare = """
                for cluster in /etc/postgresql/*/main; do
                    [ ! -d "$cluster" ] || pg_dropcluster "$(basename "$(dirname "$cluster")")" main
                done
                systemctl mask console-getty.service systemd-modules-load.service
                rm -f /var/lib/dbus/machine-id
                : >/etc/machine-id
                echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/unsafe-io
                apt-get clean
                apt-get update
            """
            execute(with_machine_network(["chroot", str(draft), "sh", "-ec", prepare]), timeout=600)
            draft.rename(base)
    return base


def minimal_system(suite: str) -> Path:
    """Returns a Debian system with only the required packages, like a container's base, and builds it if it is missing."""
    base, draft = CACHE / f"{suite}-minimal", CACHE / f"{suite}-minimal.draft"
    with locked(base.name):
        if not base.exists():
            shutil.rmtree(draft, ignore_errors=True)
            debootstrap = ["debootstrap", "--variant=minbase", suite, str(draft)]
            execute(with_machine_network(["unshare", "--mount", *debootstrap]), timeout=1800)
            execute(["chroot", str(draft), "apt-get", "clean"])
            draft.rename(base)
    return base


def build_package(binary: Path, directory: Path, format: str = "deb") -> Path:
    """Builds a package of `binary`."""
    execute(["strip", "-o", str(directory / "hasup"), str(binary)])
    script = [str(REPOSITORY / "scripts/package"), "--binary", str(directory / "hasup"), "--folder", str(directory)]
    return Path(execute(["env", "DPKG_DEB_COMPRESSOR_TYPE=none", *script, "--format", format]).stdout.strip())


class Namespace:
    """A network namespace, which ends with this process at the latest."""

    def __init__(self) -> None:
        self.holder = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdin and self.holder.stdout
        os.write(self.holder.stdin.fileno(), b"\n")
        assert self.holder.stdout.readline(), "cannot create a network namespace"
        self.path = f"/proc/{self.holder.pid}/ns/net"
        self.ip("link set lo up")

    def ip(self, arguments: str) -> None:
        execute(["nsenter", f"--net={self.path}", "ip", *arguments.split()])

    def connect(self, switch: "Namespace", port: str, address: str) -> None:
        switch.ip(f"link add {port} type veth peer name eth0 netns {self.holder.pid}")
        switch.ip(f"link set {port} master switch up")
        self.ip(f"address add {address}/24 dev eth0")
        self.ip("link set eth0 up")

    def close(self) -> None:
        self.holder.communicate()


class Client:
    """The place from which the test reaches the hosts."""

    address = f"{SUBNET}.200"

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self.cleanup = cleanup

    def run(self, script: str, **options: Any) -> "subprocess.CompletedProcess[str]":
        return execute(["bash", "-ec", script], **options)

    def spawn(self, script: str, **options: Any) -> "subprocess.Popen[str]":
        """Starts a script, which is killed with its process group when the network closes."""
        process = subprocess.Popen(["bash", "-ec", script], text=True, start_new_session=True, **options)

        def kill() -> None:
            if process.poll() is None:
                os.killpg(process.pid, 9)
            process.communicate()

        self.cleanup.callback(kill)
        return process


class Host:
    """A machine with a disk that outlasts reboots and power losses. Its page cache does too."""

    def __init__(self, network: "Network", name: str, address: str) -> None:
        self.network, self.name, self.address = network, name, address
        self.disk = network.directory / name
        self.cgroup = network.cgroup / name
        # The number of times that the host has booted.
        self.boots = 0
        self.is_powered = False
        self.power = threading.Lock()
        self.process: subprocess.Popen[bytes] | None = None
        self.namespace: Namespace | None = None
        self._create_disk()

    def _create_disk(self) -> None:
        for directory in ("upper/etc", "work", "root"):
            (self.disk / directory).mkdir(parents=True)
        (self.disk / "upper/etc/hostname").write_text(f"{self.name}\n")
        (self.disk / "upper/etc/hosts").write_text(f"127.0.0.1 localhost\n{self.address} {self.name}\n")

    def wipe(self) -> None:
        """Cuts the power, and boots the host as a new system."""
        self.power_off()
        shutil.rmtree(self.disk)
        self._create_disk()
        self.power_on()

    def power_on(self) -> None:
        with self.power:
            self.is_powered = True
            self._start()
        self.wait_until_booted()

    def wait_until_booted(self) -> None:
        is_up = ("running\n", "degraded\n")
        state = "systemctl is-system-running"
        wait_for(f"{self.name} to boot", lambda: self.run(state, check=False).stdout in is_up, 120)

    def power_off(self) -> None:
        """Kills everything at once. The other hosts see silence, not reset connections."""
        with self.power:
            self.is_powered = False
            self._stop()

    def unplug(self) -> None:
        self.network.switch.ip(f"link set {self.name} nomaster")

    def plug(self) -> None:
        self.network.switch.ip(f"link set {self.name} master switch")

    def _start(self) -> None:
        self.namespace = Namespace()
        # The same hardware address after each boot, so that the others' ARP caches stay valid.
        self.namespace.connect(self.network.switch, self.name, self.address)
        self.namespace.ip(f"link set eth0 address 02:00:00:00:00:{int(self.address.split('.')[-1]):02x}")
        self.cgroup.mkdir()
        words = ["nsenter", f"--net={self.namespace.path}", "unshare", "--pid", "--fork", "--kill-child", "--mount"]
        words += ["--uts", "--ipc", "--cgroup", str(Path(__file__).with_name("boot"))]
        words += [self.name, str(self.network.base), str(self.disk)]
        in_cgroup = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(self.cgroup)]
        started = threading.Event()

        def supervise() -> None:
            # The host is killed when this thread ends, so it does not outlive a test that is killed.
            with open(self.disk / "console.log", "ab") as log:
                command = ["setpriv", "--pdeathsig", "KILL", *in_cgroup, *words]
                process = self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            self.boots += 1
            started.set()
            status = process.wait()
            with self.power:
                # In a PID namespace, the kernel answers a reboot by killing PID 1 with SIGHUP.
                if self.is_powered and self.process is process and status in (-1, 129):
                    self._stop()
                    self._start()

        threading.Thread(target=supervise, daemon=True).start()
        started.wait()

    def _stop(self) -> None:
        if not (self.process and self.namespace):
            return
        self.network.switch.ip(f"link set {self.name} nomaster")
        (self.cgroup / "cgroup.kill").write_text("1")
        wait_for(f"{self.name} to stop", lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text())
        for directory, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(directory)
        self.network.switch.ip(f"link delete {self.name}")
        self.namespace.close()
        self.process = self.namespace = None

    def command(self, script: str, namespaces: str = "--net --mount --pid --uts --ipc") -> list[str]:
        """Returns the command that runs a shell script as root on the host."""
        try:
            assert self.process
            init = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()[0]
            # Until then, the host's root is still this machine's.
            assert Path(f"/proc/{init}/comm").read_text().startswith("systemd")
        except (AssertionError, OSError, IndexError):
            raise CommandFailed(f"{self.name} is not running: {(self.disk / 'console.log').read_text()}") from None
        enter = ["nsenter", "--target", init, *namespaces.split(), "--root", "--wd"]
        return [*enter, "env", "-i", *ENVIRONMENT, "DEBIAN_FRONTEND=noninteractive", "bash", "-ec", script]

    def run(self, script: str, **options: Any) -> "subprocess.CompletedProcess[str]":
        """Runs a shell script as root. The options are `check`, `input` and `timeout`."""
        return execute(self.command(script), **options)

    def output(self, script: str, **options: Any) -> str:
        return self.run(script, **options).stdout.strip()

    def write(self, path: str, text: str, mode: str = "644") -> None:
        self.run(f"install -D -m {mode} <(cat) {shlex.quote(path)}", input=text)

    def copy(self, source: Path, path: str) -> None:
        with open(source, "rb") as file:
            subprocess.run(self.command(f"cat >{shlex.quote(path)}"), stdin=file, check=True)

    def install(self, *packages: str) -> None:
        """Installs Debian packages. Only the download has this machine's network."""
        install = f"apt-get install -y -qq --no-install-recommends {shlex.join(packages)}"
        download = f"{install} --download-only || {{ apt-get update -qq && {install} --download-only; }}"
        execute(with_machine_network(self.command(download, "--mount --pid")), timeout=600)
        self.run(install, timeout=600)

    def install_hasup(self) -> None:
        self.copy(self.network.package(), "/run/hasup.deb")
        self.run("dpkg --force-unsafe-io --install /run/hasup.deb && rm /run/hasup.deb")

    def status(self) -> Any:
        output = self.run("hasup status --json", check=False)
        try:
            return json.loads(output.stdout)
        except ValueError:
            raise CommandFailed(f"{self.name} has no status: {output.stdout}{output.stderr}") from None

    def sql(self, statement: str, database: str = "postgres") -> str:
        """Runs SQL as the superuser on the host's own server."""
        psql = f"runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1 {shlex.quote(database)}"
        return self.output(psql, input=statement)


class Network:
    """A switch with a client and any number of hosts, which run Debian `suite`."""

    def __init__(self, suite: str = "bookworm") -> None:
        probe = "unshare --net --mount --pid --fork true && findmnt -t cgroup2 -O rw"
        if execute(["sh", "-c", probe], check=False).returncode:
            raise unittest.SkipTest("hosts need root, namespaces and a writable cgroup2 file system")
        self.base = base_system(suite)
        self.hosts: list[Host] = []
        self.lock = threading.Lock()
        self.built_package: Path | None = None

    def __enter__(self) -> "Network":
        with contextlib.ExitStack() as cleanup:
            self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=CACHE, prefix="network-")))
            self.directory.chmod(0o755)
            # Every host mounts this directory at /srv/share.
            self.share = self.directory / "share"
            self.share.mkdir()
            cgroups = execute(["findmnt", "-nro", "TARGET", "-t", "cgroup2"]).stdout.split()[0]
            self.cgroup = Path(cgroups) / f"hasup-test-{self.directory.name}"
            self.cgroup.mkdir()
            cleanup.callback(self.cgroup.rmdir)
            self.switch, client = Namespace(), Namespace()
            cleanup.callback(self.switch.close)
            cleanup.callback(client.close)
            self.switch.ip("link add switch up type bridge")
            client.connect(self.switch, "client", Client.address)
            with open(client.path) as namespace:
                enter_network(namespace.fileno())
            cleanup.callback(enter_network, MACHINE_NETWORK)
            cleanup.callback(self._power_off_all)
            self.cleanup = cleanup.pop_all()
            self.client = Client(self.cleanup)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        with self.cleanup:
            for host in self.hosts if kind else []:
                with contextlib.suppress(CommandFailed):
                    log = host.output("journalctl -u 'hasup*' -n 25 -o short-precise | cut -c 1-400", timeout=20)
                    print(f"--- {host.name}\n{log}", flush=True)

    def _power_off_all(self) -> None:
        for host in self.hosts:
            host.power_off()

    def package(self) -> Path:
        with self.lock:
            if not self.built_package:
                self.built_package = build_package(Path(os.environ["HASUP_TEST_BINARY"]), self.directory)
            return self.built_package

    def boot(self, name: str) -> Host:
        host = Host(self, name, f"{SUBNET}.{len(self.hosts) + 1}")
        self.hosts.append(host)
        host.power_on()
        return host

    def cluster(self, start_flags: str = "") -> list[Host]:
        """Boots db1 to db3, and forms a cluster from the package. db1 is the active node."""
        hosts = [self.boot(f"db{number}") for number in (1, 2, 3)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(Host.install_hasup, hosts))
        first = hosts[0]
        first.run(f"hasup start --host-ip {first.address} {start_flags}")
        token = first.output("hasup token create")
        for host in hosts[1:]:
            host.write("/run/token", token, "600")
            host.run(f"hasup join {first.address} --host-ip {host.address} --token-file /run/token")
        wait_until_healthy(hosts)
        return hosts

    def dsn(self, host: Host) -> str:
        """Returns the application's connection string for the client, with the password."""
        authority = self.directory / "ca.crt"
        authority.write_text(host.output("cat /var/lib/hasup/tls/ca.crt") + "\n")
        password = host.output("cat /var/lib/hasup/postgres/app.password")
        return str(psycopg2.extensions.make_dsn(host.output("hasup dsn"), sslrootcert=authority, password=password))


def active_host(hosts: list[Host]) -> Host:
    """Waits until one of the running hosts has the active role."""

    def find() -> list[Host]:
        return [host for host in hosts if host.is_powered and host.status().get("active_ready")]

    return wait_for("an active node", find)[0]


def wait_until_healthy(hosts: list[Host], timeout: float = 120) -> None:
    """Waits until every host reports that the cluster would survive the loss of a node."""

    def is_healthy(status: Any) -> bool:
        states = {node["state"] for node in status.get("nodes", [])}
        return bool(states) and states <= {"active", "standby", "witness"} and status["cluster"]["losses_survived"] > 0

    wait_for("a healthy cluster", lambda: all(is_healthy(host.status()) for host in hosts), timeout)


class Writer:
    """Inserts a numbered row every 10 ms while it is open, and reconnects after errors."""

    def __init__(self, dsn: str, table: str = "written") -> None:
        self.dsn, self.table = dsn, table
        # The time of each acknowledgement, by row.
        self.acknowledged: dict[int, float] = {}
        # The servers that acknowledged rows, in order: one more than there were changes of the active node.
        self.servers: list[str] = []
        self.errors: list[str] = []
        self.is_stopping = threading.Event()
        self.thread = threading.Thread(target=self._write, daemon=True)

    def _connect(self) -> Any:
        connection = psycopg2.connect(self.dsn)
        connection.autocommit = True
        return connection

    def _write(self) -> None:
        connection, row = None, 0
        while not self.is_stopping.wait(0.01):
            row += 1
            try:
                connection = connection or self._connect()
                with connection.cursor() as cursor:
                    cursor.execute(f"insert into {self.table} values ({row}) returning host(inet_server_addr())")
                    server = cursor.fetchone()[0]
                self.acknowledged[row] = time.monotonic()
                if self.servers[-1:] != [server]:
                    self.servers.append(server)
            except psycopg2.Error as error:
                self.errors.append(str(error).strip())
                if connection:
                    connection.close()
                connection = None
        if connection:
            connection.close()

    def __enter__(self) -> "Writer":
        with contextlib.closing(self._connect()) as connection:
            connection.cursor().execute(f"create table {self.table} (id integer)")
        self.thread.start()
        self.wait_for_write()
        return self

    def __exit__(self, *_: object) -> None:
        self.is_stopping.set()
        self.thread.join(60)

    def wait_for_write(self, timeout: float = 60) -> None:
        # The next acknowledgement may be of a row that was committed before this call.
        before = len(self.acknowledged)
        wait_for("an acknowledged write", lambda: len(self.acknowledged) > before + 1, timeout)

    def gaps(self) -> list[float]:
        """Returns the seconds between consecutive acknowledgements."""
        times = list(self.acknowledged.copy().values())
        return [later - earlier for earlier, later in zip(times, times[1:])]

    def assert_nothing_lost(self) -> None:
        """Asserts that the database has every acknowledged row, and no row twice."""
        acknowledged = set(self.acknowledged.copy())
        with contextlib.closing(self._connect()) as connection, connection.cursor() as cursor:
            cursor.execute(f"select id from {self.table}")
            rows = [row for (row,) in cursor]
        assert not acknowledged - set(rows), f"acknowledged rows are missing: {sorted(acknowledged - set(rows))[:20]}"
        assert len(rows) == len(set(rows)), "rows were written twice"
