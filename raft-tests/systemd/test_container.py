"""Tests examples/container without a container engine.

buildah builds the image from the tarball, on a base from debootstrap. Each container is a copy of the image in its own
namespaces, with Docker's default capabilities. Compose itself turns its file into the arguments and variables.
"""

import json
import os
import re
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

from hosts import CACHE, SUBNET, CommandFailed, Namespace, build_package, execute, minimal_system, wait_for

COMPOSE = Path(os.environ.get("HASUP_TEST_TOOLS", "/opt/hasup-test-tools")) / "compose/bin/docker-compose"
CAPABILITIES = "chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service net_raw sys_chroot mknod"
# Runs as PID 1, with the host name, the root directory, the volume and the command.
ENTER = f"""
hostname "$1"
mount --bind "$2" "$2"
mount --bind "$3" "$2/consul/data"
mount -t proc proc "$2/proc"
mount --bind /dev "$2/dev"
root=$2
shift 3
exec setpriv --bounding-set -all,+{CAPABILITIES.replace(" ", ",+")} chroot "$root" "$@"
"""


class Container:
    """A new file system from the image, with a network interface `eth0` and a volume that is kept by name."""

    def __init__(self, test, name, number):
        self.test, self.name, self.address = test, name, f"{SUBNET}.{number}"
        self.root = Path(test.buildah("mount", test.buildah("from", "--pull-never", "hasup")))
        self.volume = test.directory / f"volume-{name}"
        self.volume.mkdir(exist_ok=True)
        self.log = test.directory / f"{name}-{number}.log"
        self.network = Namespace()
        test.addCleanup(self.network.close)
        self.network.connect(test.switch, f"port{number}", self.address)

    def command(self, arguments, environment=None, user=()):
        variables = self.test.image["Env"] + [f"{name}={value}" for name, value in (environment or {}).items()]
        enter = ["nsenter", f"--net={self.network.path}", "unshare", "--pid", "--kill-child", "--mount", "--uts"]
        enter += ["bash", "-ec", ENTER, "enter", self.name, str(self.root), str(self.volume)]
        return [*enter, *user, "env", "-i", *variables, *self.test.image["Entrypoint"], *arguments]

    def run(self, *arguments, **options):
        """Runs a command through the entrypoint, and returns its output."""
        return execute(self.command(arguments, **options)).stdout.strip()

    def start(self, arguments, **options):
        with open(self.log, "ab") as log:
            command = self.command(arguments, **options)
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.test.addCleanup(self.process.wait)
        self.test.addCleanup(self.process.kill)

    def stop(self):
        """Sends SIGTERM to PID 1, and returns the exit status within the ten seconds that engines allow."""
        os.kill(child_of(self.process.pid), signal.SIGTERM)
        return self.process.wait(10)

    def agent_user(self):
        """Returns the user and group ids of the agent."""
        status = Path(f"/proc/{child_of(child_of(self.process.pid))}/status").read_text()
        return tuple(int(id) for id in re.findall(r"^[UG]id:\t(\d+)", status, re.MULTILINE))

    def wait_for(self, what, condition):
        try:
            return wait_for(what, condition, 90)
        except AssertionError as error:
            raise AssertionError(f"{error}\n--- {self.name}\n{self.log.read_text()[-4000:]}") from None


def child_of(pid):
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


class Image(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        if execute(["unshare", "--net", "--mount", "--pid", "--fork", "true"], check=False).returncode:
            raise unittest.SkipTest("containers need root and namespaces")
        base = minimal_system("trixie")
        cls.directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(dir=CACHE, prefix="image-")))
        cls.addClassCleanup(execute, ["umount", str(cls.directory / "storage/overlay")], check=False)
        cls.addClassCleanup(cls.buildah, "rm", "--all")
        tarball = build_package(Path(os.environ["HASUP_TEST_BINARY"]), cls.directory, "tar")
        execute(["tar", "--extract", "--file", str(tarball), "--directory", str(cls.directory)])
        cls.context = cls.directory / tarball.name.removesuffix(".tar.gz")

        draft = cls.buildah("from", "scratch")
        cls.buildah("add", draft, str(base), "/")
        cls.buildah("config", "--env", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", draft)
        cls.buildah("commit", draft, "base")
        options = ["--isolation", "chroot", "--pull-never", "--build-arg", "BASE=localhost/base", "--tag", "hasup"]
        cls.buildah("build", *options, "--file", str(cls.context / "examples/container/Containerfile"), str(cls.context))
        cls.image = json.loads(cls.buildah("inspect", "--type", "image", "hasup"))["OCIv1"]["config"]

    @classmethod
    def buildah(cls, *words):
        storage = ["--root", str(cls.directory / "storage"), "--runroot", str(cls.directory / "run")]
        return execute(["buildah", *storage, "--storage-driver", "overlay", *words], timeout=900).stdout.strip()

    def setUp(self):
        self.switch = Namespace()
        self.addCleanup(self.switch.close)
        self.switch.ip("link add switch up type bridge")

    def compose_up(self, services, first_number):
        """Starts the services one by one. As with an engine's DNS, a name resolves only once its container runs."""
        containers = []
        for number, (name, service) in enumerate(services.items(), first_number):
            self.assertEqual([(it["source"], it["target"]) for it in service["volumes"]], [(name, "/consul/data")])
            containers.append(Container(self, service["hostname"], number))
            for container in containers:
                names = "".join(f"{it.address} {it.name}\n" for it in containers)
                (container.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
            containers[-1].start(service["command"], environment=service["environment"])
        for container, service in zip(containers, services.values()):
            check = f"{service['healthcheck']['test'][1]} && consul operator raft list-peers"
            voters = [rf"{it.name} .* {it.address}:8300 .* true" for it in containers]
            container.wait_for("three voters", lambda: len(re.findall("|".join(voters), container.run("sh", "-c", check))) == 3)
        return containers

    @unittest.skipUnless(COMPOSE.exists(), "docker-compose is not installed; run scripts/setup full")
    def test_compose_file_forms_a_cluster_that_outlasts_its_containers(self):
        example = self.context / "examples/container"
        config = [str(COMPOSE), "--project-directory", str(example), "config", "--format", "json"]
        self.assertRaisesRegex(CommandFailed, "GOSSIP_KEY", execute, config)
        key = execute([str(self.context / "hasup"), "consul", "keygen"]).stdout.strip()
        (example / ".env").write_text(f"GOSSIP_KEY={key}\n")
        services = json.loads(execute(config).stdout)["services"]
        for service in services.values():
            self.assertEqual(service["build"], {"context": str(self.context), "dockerfile": "examples/container/Containerfile"})

        first, second, third = self.compose_up(services, 1)
        self.assertEqual(first.agent_user(), (100, 1000))
        self.assertEqual((first.root / "consul/config/local.json").stat().st_mode & 0o777, 0o600)
        self.assertIn(key, first.run("keyring", "-list"))
        first.process.kill()
        second.wait_for("a write without the first server", lambda: second.run("kv", "put", "greeting", "hello"))
        self.assertEqual([second.stop(), third.stop()], [0, 0])

        # `down` and `up` keep the volumes, and may hand out other addresses.
        for container in self.compose_up(services, 11):
            self.assertEqual(container.run("kv", "get", "greeting"), "hello")

    def test_single_server_keeps_its_keys_in_a_container_with_another_generated_host_name(self):
        first, second = Container(self, "3f2a9c1b7d10", 1), Container(self, "9be01c44aa27", 2)
        second.volume = first.volume
        server = ["agent", "-server", "-bootstrap-expect=1"]
        first.start(server)
        first.wait_for("a write", lambda: first.run("kv", "put", "greeting", "hello"))
        self.assertEqual(first.stop(), 0)
        second.start(server)
        self.assertEqual(second.wait_for("a read", lambda: second.run("kv", "get", "greeting")), "hello")

    def test_default_command_serves_other_machines(self):
        agent, client = Container(self, "dev", 1), Container(self, "client", 2)
        agent.start(self.image["Cmd"])
        agent.wait_for("a write", lambda: client.run("kv", "put", f"-http-addr={agent.address}:8500", "a", "b"))
        self.assertEqual(agent.stop(), 0)

    def test_arguments_select_consul_or_another_program(self):
        container = Container(self, "commands", 1)
        self.assertEqual(container.run("--version"), container.run("consul", "version"))
        self.assertEqual(container.run("id", "--user"), "0")
        commands = set(re.findall(r"^ +([a-z-]+) ", container.run("sh", "-c", "consul -help 2>&1"), re.MULTILINE))
        self.assertLess({"join", "kv", "login", "watch"}, commands)
        for command in commands - {"agent"}:
            self.assertIn(f"consul {command}", container.run("sh", "-c", f"docker-entrypoint.sh {command} -help 2>&1 || true"))

    def test_variables_choose_addresses_directories_and_the_user(self):
        container = Container(self, "variables", 1)
        for name in ("data", "config"):
            (container.root / "srv" / name).mkdir(mode=0o700)
        environment = {"CONSUL_DATA_DIR": "/srv/data", "CONSUL_CONFIG_DIR": "/srv/config", "CONSUL_UID": "1234"}
        environment |= {"CONSUL_GID": "2345", "CONSUL_BIND": f"-bind={container.address}", "CONSUL_CLIENT_INTERFACE": "eth0"}
        environment |= {"CONSUL_LOCAL_CONFIG": '{"ports": {"http": 80}}', "CONSUL_ALLOW_PRIVILEGED_PORTS": ""}
        server = ["agent", "-server", "-bootstrap"]
        container.start(server, environment=environment)
        members = container.wait_for("port 80", lambda: container.run("members", f"-http-addr={container.address}:80"))
        self.assertIn(f"{container.address}:8301", members)
        self.assertEqual(container.agent_user(), (1234, 2345))
        self.assertEqual((container.root / "srv/data/node-id").stat().st_uid, 1234)
        self.assertEqual(container.stop(), 0)

        with self.assertRaisesRegex(CommandFailed, "eth7"):
            container.run(*server, environment={"CONSUL_BIND_INTERFACE": "eth7"})

    def test_agent_keeps_the_user_that_it_was_started_as(self):
        as_consul = ["setpriv", "--reuid", "100", "--regid", "1000", "--clear-groups"]
        cases = [({"environment": {"CONSUL_DISABLE_PERM_MGMT": ""}}, (0, 0)), ({"user": as_consul}, (100, 1000))]
        for number, (options, user) in enumerate(cases, 1):
            container = Container(self, f"user{number}", number)
            container.start(["agent", "-dev"], **options)
            container.wait_for("the agent", lambda: container.run("members", **options))
            self.assertEqual((container.agent_user(), container.volume.stat().st_uid), (user, 0))
