"""The unit and its example configuration, as in docs/operations/deploy.md. systemd itself does not run."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time

import pytest
from hosts import Host
from support import BIN, ROOT, request, run, wait_for

UNIT = (ROOT / "deploy/systemd/evershard.service").read_text()
NAMES = [f"ps{number}.example.com" for number in (1, 2, 3)]
USER = 990


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_unit_and_rates_it_as_hardened(tmp_path):
    unit = tmp_path / "evershard.service"
    unit.write_text(UNIT.replace("/usr/local/bin", str(BIN)))
    assert unit.name not in run("systemd-analyze", "verify", unit).stderr
    run("systemd-analyze", "security", "--offline=true", "--threshold=20", unit)


def install(host, number, certs):
    etc, data = host.root / "etc/evershard", host.root / "var/lib/evershard"
    shutil.copytree(certs / host.name, etc)
    shutil.copy(certs / "access.toml", etc)
    config = (ROOT / "deploy/systemd/evershard.toml").read_text().replace("node_id = 1", f"node_id = {number}")
    (etc / "evershard.toml").write_text(config.replace('advertise = "https://ps1', f'advertise = "https://ps{number}'))
    data.mkdir(parents=True)
    for path in (data, etc, *etc.iterdir()):
        os.chown(path, USER, USER)
    cache = os.environ["EVERSHARD_CACHE"]  # A development build links to RocksDB in here.
    host.mounts |= {"/usr/local/bin": (BIN, "ro"), cache: (cache, "ro")}


def start(host):
    return host.start(shlex.split(re.search(r"(?m)^ExecStart=(.*)", UNIT)[1]), {}, f"{USER}:{USER}")


@pytest.fixture
def hosts(network):
    hosts = [Host(network, name) for name in NAMES]
    network.publish({host.name: host.ip for host in hosts})
    yield hosts
    for host in hosts:
        host.destroy()


def test_the_demo_trains_through_a_kill_with_a_train_token(hosts, tmp_path):
    certs, log = tmp_path / "certs", tmp_path / "demo.log"
    run(BIN / "evershardctl", "certs", "init", "--dir", certs, *[f"--node={name}" for name in NAMES])
    for number, host in enumerate(hosts, 1):
        install(host, number, certs)
    servers = [start(host) for host in hosts]
    wait_for("the cluster", lambda: all(request(name, 7401, "/readyz")[0] == 200 for name in NAMES))

    def down():
        token = (certs / "read.token").read_text().strip()
        nodes = json.loads(request(NAMES[0], 7401, "/api/cluster", ca=certs / "ca.crt", token=token)[1])["nodes"]
        return [node["id"] for node in nodes if not node["up"]]

    endpoints = ",".join(f"https://{name}:7400" for name in NAMES)
    command = [sys.executable, "-m", "evershard.demo", "--endpoints", endpoints, "--kills=1", "--seconds=30"]
    credentials = {"EVERSHARD_TLS_CA": certs / "ca.crt", "EVERSHARD_TOKEN_FILE": certs / "train.token"}
    with open(log, "w") as output:
        demo = subprocess.Popen(command, cwd=tmp_path, env=os.environ | credentials, stdout=output, stderr=output)
    try:
        wait_for("training", lambda: "Kill a node now" in log.read_text() or demo.poll() is not None, 180)
        assert demo.poll() is None, log.read_text()
        servers[1].kill()
        wait_for("the dashboard to show it", lambda: down() == [2])
        time.sleep(2)  # RestartSec
        start(hosts[1])
        wait_for("the dashboard to show its return", lambda: down() == [])
        assert demo.wait(600) == 0, log.read_text()
    finally:
        demo.kill()
    for expected in (f"https://{NAMES[0]}:7401/", "kill 1: node 2", "bit-identical to the undisturbed run"):
        assert expected in log.read_text()
