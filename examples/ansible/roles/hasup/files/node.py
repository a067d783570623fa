"""The steps of the role that run on a host and need more than one command. Each prints its result as JSON."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

NODE_FILE = Path("/etc/hasup/hasup.toml")
UNITS = ["hasup", "hasup-guard", "hasup-root"]
EXPORTER_UNIT = "prometheus-postgres-exporter"
EXPORTER_ROLE = "postgres_exporter"
# exporter.conf names this file too.
EXPORTER_ENVIRONMENT = Path("/etc/default/prometheus-postgres-exporter.hasup")
# The seconds that a standby may take to receive the role and its password.
EXPORTER_TIMEOUT = "60"


class Failure(Exception):
    """A command has failed, or a condition does not hold. The message is for the operator."""


def run(*words: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True)


def output(*words: str) -> str:
    done = run(*words)
    if done.returncode:
        raise Failure(f"`{' '.join(words)}` failed: {done.stderr.strip()}")
    return done.stdout.strip()


def hasup(*words: str) -> Any:
    return json.loads(output("hasup", "--json", *words))


def read(path: Path) -> str | None:
    """Returns None only if the file does not exist. Any other error ends the program."""
    try:
        return path.read_text()
    except FileNotFoundError:
        return None


def retry(timeout: str, attempt: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + float(timeout)
    while True:
        try:
            return attempt()
        except Failure as failure:
            if time.monotonic() > deadline:
                raise Failure(f"Gave up after {timeout} s. {failure}") from None
        time.sleep(1)


def status_with_quorum(name: str) -> Any:
    """Returns the current status of this machine's node, if that is a member with a quorum."""
    try:
        done = run("hasup", "status", "--json")
    except FileNotFoundError:
        raise Failure("hasup is not installed") from None
    if not done.stdout:
        raise Failure(done.stderr.strip())
    status = json.loads(done.stdout)
    # Another member responds in place of a stopped daemon.
    if status["me"] != name or status.get("stale_ms") or status.get("not_a_member") or not status["cluster"]["majority"]:
        raise Failure(f"{name} is no running member with a quorum: {describe(status)}")
    return status


def describe(status: Any) -> str:
    problems = [problem["message"] for problem in status.get("problems", [])]
    return "; ".join([status["cluster"]["failure_cost"], *problems, *status["waiting_on"]])


def is_replica(node: Any) -> bool:
    return node["kind"] in ("replica", "delayed_replica")


def relevant_nodes(status: Any) -> list[Any]:
    """Returns this machine's node and all that may vote. No other replica has a bearing on a step here."""
    return [node for node in status["nodes"] if node["name"] == status["me"] or not is_replica(node)]


def survey() -> Any:
    """Finds out whether this machine belongs to a cluster. That is read from the disk, as the daemon may be broken."""
    node_file = read(NODE_FILE)
    named = re.search(r"""^\s*data_dir\s*=\s*["'](.*?)["']""", node_file or "", re.MULTILINE)
    data = Path(named[1] if named else "/var/lib/hasup")
    # The request of `hasup start` or `hasup join` is deleted after the identity is written, so it is read first.
    request = json.loads(read(data / "begin.json") or "{}")
    identity = json.loads(read(data / "identity.json") or "{}")
    if "start" in request:
        state = "starting"
    elif "join" in request:
        state = "joining"
    elif identity:
        state = "member"
    elif (data / "raft").exists() or (data / "pgdata").exists() or run("systemctl", "is-enabled", "hasup").returncode == 0:
        # For example, the disk with the data directory is not mounted.
        state = "unclear"
    else:
        state = "empty"
    try:
        nodes = status_with_quorum(identity["name"])["nodes"] if identity else []
    except Failure:
        nodes = []
    members = [node["name"] for node in nodes]
    held_back = [node["name"] for node in nodes if node.get("held_back_on")]
    return {
        "state": state,
        "data_dir": str(data),
        "name": identity.get("name"),
        "cluster": identity.get("cluster_id"),
        "has_quorum": bool(members),
        "members": members,
        "has_held_back_node": bool(held_back),
        "is_held_back": identity.get("name") in held_back,
        "is_replica": any(node["name"] == identity.get("name") and is_replica(node) for node in nodes),
        "has_root_key": NODE_FILE.with_name("root.key").exists(),
        "has_foreign_node_file": node_file is not None and not node_file.startswith("# Managed by Ansible"),
        "stopped_units": [unit for unit in UNITS if run("systemctl", "is-active", unit).returncode],
    }


def pending(package: str, restart_marker: str) -> Any:
    """Returns the steps of an upgrade or a change of settings that this node has yet to take."""

    def runs_former_program(unit: str) -> bool:
        process = output("systemctl", "show", "--property=MainPID", "--value", unit)
        try:
            return os.readlink(f"/proc/{process}/exe").endswith(" (deleted)")
        except FileNotFoundError:
            # The unit is restarting, and gets the installed program.
            return False

    installed = run("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", "hasup").stdout
    needs_package = installed != f"installed {output('dpkg-deb', '--field', package, 'Version')}"
    needs_restart = needs_package or os.path.exists(restart_marker) or any(map(runs_former_program, UNITS))
    return {"needs_package": needs_package, "needs_restart": needs_restart, "is_active": hasup("status")["state"] == "active"}


def wait_for_quorum(name: str, timeout: str) -> Any:
    retry(timeout, lambda: status_with_quorum(name))
    return {}


def depends_on_one_node_by_layout(status: Any) -> bool:
    """Returns whether all data nodes are ready, but `two_zones` is set and only one is outside the largest zone.

    Such a cluster cannot survive the loss of that node, so waiting for redundancy would never end.
    """
    data_nodes = [node for node in status["nodes"] if node["kind"] == "data"]
    zones = [node.get("zone") for node in data_nodes]
    outside_largest_zone = len(zones) - max(map(zones.count, zones), default=0)
    is_ready = all(node.get("obstacles") == [] for node in data_nodes)
    return bool(status["cluster"]["durability"] == "two_zones" and outside_largest_zone == 1 and is_ready)


def wait_until_healthy(name: str, timeout: str) -> Any:
    """Waits until the relevant nodes work, no operation runs, and a cluster of three or more voters can lose any."""

    def attempt() -> Any:
        status = status_with_quorum(name)
        states = {node["state"] for node in relevant_nodes(status)}
        voters = [node for node in status["nodes"] if not is_replica(node)]
        # A rotation lasts for weeks, and conflicts with no restart.
        steps = [it["step"] for it in status.get("operations", []) if not it["kind"].endswith("_rotation")]
        cannot_be_redundant = len(voters) < 3 or depends_on_one_node_by_layout(status)
        is_redundant = status["cluster"]["losses_survived"] > 0 or cannot_be_redundant
        is_working = "active" in states and states <= {"active", "standby", "witness"}
        if steps or status["cluster"].get("paused") or not (is_working and is_redundant):
            raise Failure(f"The cluster is not healthy: {'; '.join([describe(status), *steps])}")
        return {"needs_switchover": status["state"] == "active" and "standby" in states}

    return retry(timeout, attempt)


def wait_until_working(name: str, timeout: str) -> Any:
    """Like `wait_until_healthy`, but accepts a node that is held back after a major upgrade of PostgreSQL."""
    if not any(node.get("held_back_on") for node in retry(timeout, lambda: status_with_quorum(name))["nodes"]):
        return wait_until_healthy(name, timeout)

    def attempt() -> Any:
        status = status_with_quorum(name)
        states = {node["state"] for node in relevant_nodes(status) if not (node.get("held_back_on") and node["is_reachable"])}
        if status["cluster"].get("paused") or "active" not in states or not states <= {"active", "standby", "witness"}:
            raise Failure(f"The cluster is not healthy: {describe(status)}")
        return {}

    return retry(timeout, attempt)


def finish_upgrade() -> Any:
    """Gives up the way back of a major upgrade if there is one, and waits until the held-back node has caught up."""
    if not hasup("postgres", "upgrade")["way_back"]:
        return {"changed": False}
    return {"changed": hasup("postgres", "upgrade", "--finish", "--yes")["changed"]}


def replace(name: str, timeout: str) -> Any:
    """Keeps the place of a lost node. hasup refuses that until the node is unreachable, and another one is active."""
    # The response has a join token, so it is not printed.
    retry(timeout, lambda: hasup("nodes", "replace", name))
    return {}


def set_access_rules(*rules: str) -> Any:
    """Makes `rules` the cluster's only rules.

    The new rules are put in front of the former ones, which are then removed from the end. So at any moment, a
    connection is treated either as before or as afterwards.
    """

    def normalize(rule: str) -> str:
        return " ".join(re.findall(r'''(?:"[^"]*"|\S)+''', rule))

    def current() -> list[str]:
        return [normalize(rule) for rule in hasup("postgres", "list")["access"]]

    def change(*words: str) -> None:
        hasup("postgres", "access", *words)

    wanted = [normalize(rule) for rule in rules]
    if len(set(wanted)) < len(wanted):
        raise Failure("hasup_access_rules has a rule twice. No rule was changed. Remove one of the two")
    if current() == wanted:
        return {"changed": False}
    for position, rule in enumerate(wanted, 1):
        rest = current()[position - 1 :]
        if rest[:1] == [rule]:
            continue
        if rule in rest:
            # hasup refuses a duplicate, so a copy with a comment stands in while the rule moves.
            change("add", "--at", str(position), f"{rule} # moved at {time.time_ns()}")
            change("remove", rule)
        change("add", "--at", str(position), rule)
    for rule in reversed(current()[len(wanted) :]):
        change("remove", rule)
    return {"changed": True}


def find_exporter_login(user: str, port: str) -> tuple[str, str]:
    """Returns the connection string and the password with which the exporter's role can log in on this node."""
    # A rotation changes the name. The Unix socket would need no password, but only hasup's user can open it.
    dsn = hasup("dsn", "--user", EXPORTER_ROLE, "--database", "postgres")
    login = dsn["user"]
    uri = f"postgresql://{login}@127.0.0.1:{port}/postgres?sslmode=require&connect_timeout=5"

    if not dsn["password_file"]:
        raise Failure(f"hasup has no password for the exporter. Run `hasup password --user {EXPORTER_ROLE}`")
    # hasup's user owns the directory, so root must not follow a link there. `output` would strip the password's spaces.
    done = run("runuser", "-u", user, "--", "cat", dsn["password_file"])
    if done.returncode:
        raise Failure(f"The exporter's password cannot be read: {done.stderr.strip()}")
    password = done.stdout.removesuffix("\n")

    environment = os.environ | {"PGPASSWORD": password, "PGSSLCERT": "/dev/null/none"}
    psql = ["psql", "--no-psqlrc", "--no-password", "--command=select", uri]
    done = subprocess.run(psql, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        advice = f"The access rules must admit {login} to the database postgres from 127.0.0.1"
        raise Failure(f"The exporter cannot log in: {done.stderr.strip()}. {advice}")
    return uri, password


def connect_exporter(user: str, port: str) -> Any:
    """Runs postgres_exporter with the current login of its role."""
    uri, password = retry(EXPORTER_TIMEOUT, lambda: find_exporter_login(user, port))
    # The exporter logs its connection string, so the password stays out of that.
    escaped = re.sub(r'["$`\\]', r"\\\g<0>", password)
    text = f'# Managed by Ansible\nDATA_SOURCE_NAME="{uri}"\nPGPASSWORD="{escaped}"\n'
    is_current = read(EXPORTER_ENVIRONMENT) == text
    if is_current and all(run("systemctl", it, EXPORTER_UNIT).returncode == 0 for it in ["is-active", "is-enabled"]):
        return {"changed": False}

    # With the stop first, an interrupted run cannot leave the exporter running with the former login.
    output("systemctl", "stop", EXPORTER_UNIT)
    with open(os.open(EXPORTER_ENVIRONMENT, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
        file.write(text)
    output("systemctl", "daemon-reload")
    output("systemctl", "enable", "--now", EXPORTER_UNIT)
    return {"changed": True}


if __name__ == "__main__":
    STEPS: list[Callable[..., Any]] = [
        survey,
        pending,
        wait_for_quorum,
        wait_until_healthy,
        wait_until_working,
        finish_upgrade,
        replace,
        set_access_rules,
        connect_exporter,
    ]
    try:
        print(json.dumps({step.__name__: step for step in STEPS}[sys.argv[1]](*sys.argv[2:])))
    except Failure as failure:
        sys.exit(str(failure))
