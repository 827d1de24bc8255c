"""Runs Prometheus on loopback with the example configuration, and queries it."""

import contextlib
import json
import re
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from evershard.local import free_ports

SHIPPED = Path(__file__).resolve().parents[1]
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(what, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}"
        time.sleep(0.25)
    return result


class Prometheus:
    def __init__(self, address):
        self.address = address

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with HTTP.open(url, timeout=10) as reply:
                return json.load(reply)["data"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path} {parameters}: {error.read().decode()}") from None

    def query(self, expression, **parameters):
        """A list of (labels, value)."""
        result = self.get("query", query=expression, **parameters)["result"]
        return [(series["metric"], float(series["value"][1])) for series in result]

    def is_ready(self):
        with contextlib.suppress(OSError):
            HTTP.open(f"http://{self.address}/-/ready", timeout=10).close()
            return True
        return False


@contextlib.contextmanager
def run_prometheus(directory, certs, targets):
    """Changes only the example's targets and intervals."""
    example = (SHIPPED / "prometheus.yml").read_text()
    config, replaced = re.subn(r"targets: .*", f"targets: {json.dumps(targets)}", example)
    assert replaced == 1
    (directory / "prometheus.yml").write_text(config.replace("_interval: 15s", "_interval: 1s"))
    for file in (SHIPPED / "alerts.yml", certs / "ca.crt", certs / "read.token"):
        shutil.copy(file, directory)
    subprocess.run(["promtool", "check", "config", "prometheus.yml"], cwd=directory, check=True, timeout=60)

    prometheus = Prometheus(f"127.0.0.1:{free_ports(1)}")
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={prometheus.address}"]
    process = subprocess.Popen(["prometheus", *flags], cwd=directory)
    try:
        wait_for("Prometheus to start", prometheus.is_ready)
        yield prometheus
    finally:
        process.kill()
        process.wait(30)
