"""What tests of py-consul ask for: each gets a `hasup agent -dev` of its own, at the port where clients look for Consul.

Also what py-consul's own tests expect of a Consul and hasup does not do, with the reason: such a test must fail.
"""

import collections
import contextlib
import json
import os
import subprocess
import tempfile
import time
import uuid

import pytest
import requests

import consul

PORT = 8500
COME_LIMIT_S = 20

Instance = collections.namedtuple("Instance", ["port", "version"])
WithToken = collections.namedtuple("WithToken", ["instance", "token", "version"])

MESH = "hasup has no service mesh"
MASTER = "the first management token has the description that Consul 1.10 gave it"
DIFFERS = {
    "test_acl_token_list": MASTER,
    "test_acl_token_read_self": MASTER,
    "test_config.py": MESH,
    "test_connect.py": MESH,
    "test_agent_self": MESH,
    "test_catalog_gateway_services": MESH,
    "test_discovery_chain_get": MESH,
    "test_coordinate_update": "hasup measures no distances between nodes",
}


def pytest_collection_modifyitems(items):
    for item in items:
        why = DIFFERS.get(item.path.name) or DIFFERS.get(item.name)
        if why:
            item.add_marker(pytest.mark.xfail(reason=why, strict=True))


def address(path):
    return f"http://127.0.0.1:{PORT}/v1/{path}"


@contextlib.contextmanager
def running(*options, token=""):
    agent = subprocess.Popen([os.environ["HASUP"], "agent", "-dev", "-enable-script-checks", *options])
    try:
        deadline = time.monotonic() + COME_LIMIT_S
        while True:
            try:
                answer = requests.get(address("agent/self"), headers={"X-Consul-Token": token}, timeout=5)
                version = answer.json()["Config"]["Version"]
                break
            except requests.ConnectionError:
                assert agent.poll() is None and time.monotonic() < deadline, "hasup agent does not answer"
                time.sleep(0.02)
        yield Instance(PORT, version)
    finally:
        agent.kill()
        agent.wait()


@pytest.fixture
def consul_instance():
    with running() as instance:
        yield instance


@pytest.fixture
def consul_port(consul_instance):
    return tuple(consul_instance)


@pytest.fixture
def consul_obj(consul_instance):
    return consul.Consul(port=consul_instance.port), consul_instance.version


@pytest.fixture
def acl_consul():
    token = uuid.uuid4().hex
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump({"acl": {"enabled": True, "tokens": {"initial_management": token}}}, file)
        file.flush()
        with running("-config-file", file.name, token=token) as instance:
            yield WithToken(consul.Consul(port=instance.port), token, instance.version)
