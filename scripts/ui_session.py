"""A demo cluster and a headless Chromium, for scripts/screenshot and scripts/figures-ui."""

import contextlib
import json
import os
import re
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

CHROMIUM_FLAGS = """--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking
    --disable-component-update --disable-sync --disable-dev-shm-usage --hide-scrollbars""".split()


def wait_for(what: str, find: Callable[[], Any], seconds: float = 180) -> Any:
    """Returns the first true result of `find`."""
    deadline = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}")
        time.sleep(0.05)
    return found


def ask(hasup: str, config: Path, *words: str) -> Any:
    """Runs a command for the node with this node file. Returns its JSON, or None if it failed."""
    done = subprocess.run([hasup, "--config", config, "--json", *words], capture_output=True, check=False)
    return json.loads(done.stdout) if done.returncode == 0 else None


@contextlib.contextmanager
def cluster(hasup: str, *words: str) -> Iterator[tuple[Path, "subprocess.Popen[bytes]"]]:
    """Runs `hasup demo` or `hasup chaos bench`, which prints to `out` beside its directory, and yields it."""
    with tempfile.TemporaryDirectory(prefix="hasup-ui-") as parent, open(f"{parent}/out", "wb") as out:
        os.chmod(parent, 0o755)
        folder = Path(parent, "demo")
        with subprocess.Popen([hasup, *words, "--dir", folder], stdout=out) as process:
            try:
                yield folder, process
            finally:
                process.terminate()


@contextlib.contextmanager
def demo(hasup: str, *flags: str) -> Iterator[Path]:
    """Yields the directory of a demo cluster once it is healthy."""
    with cluster(hasup, "demo", *flags) as (folder, _):
        wait_for("the demo", lambda: "/ui/#code=" in (folder.parent / "out").read_text())
        wait_for("a healthy cluster", lambda: ask(hasup, folder / "n1.toml", "check"))
        yield folder


class Browser:
    """A WebDriver session."""

    def __init__(self, port: str, profile: str) -> None:
        self.url = f"http://127.0.0.1:{port}/session"
        # Chromium refuses to run its sandbox as root.
        flags = [*CHROMIUM_FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        created = self.post("", {"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": flags}}}})
        self.url += f"/{created['sessionId']}"

    def post(self, path: str, body: object) -> Any:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(self.url + path, json.dumps(body).encode(), timeout=120) as response:
            return json.load(response)["value"]

    def devtools(self, command: str, **parameters: object) -> Any:
        return self.post("/goog/cdp/execute", {"cmd": command, "params": parameters})

    def run(self, script: str) -> Any:
        return self.post("/execute/sync", {"script": script, "args": []})

    def open(self, url: str) -> None:
        """Opens a page of the UI, and waits for its content."""
        self.post("/url", {"url": url})
        wait_for(url, lambda: self.run("return !!document.querySelector('h1')"))

    def emulate(self, width: int, height: int, scheme: str) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.devtools("Emulation.setDeviceMetricsOverride", **metrics)
        self.devtools("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])


@contextlib.contextmanager
def browser() -> Iterator[Browser]:
    """Yields a Chromium with an empty profile."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, open(f"{folder}/log", "wb") as log:
        with subprocess.Popen(["chromedriver", "--port=0"], stdout=log, start_new_session=True) as driver:
            try:
                started = re.compile(r"successfully on port (\d+)\.")
                port = wait_for("chromedriver", lambda: started.search(Path(log.name).read_text()))
                yield Browser(port[1], f"{folder}/profile")
            finally:
                os.killpg(driver.pid, 9)
