"""The unit and its example configuration under systemd, installed by the commands of docs/operations/deploy.md."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import time

import pytest
from machines import Machine
from roots import pack
from support import BIN, ROOT, request, run, wait_for

import evershard as es

MANUAL = (ROOT / "docs/operations/deploy.md").read_text()
NAMES = [f"ps{number}.example.com" for number in (1, 2, 3)]
ENDPOINTS = ",".join(f"https://{name}:7400" for name in NAMES)
USER = 10001


def test_systemd_accepts_the_unit_and_rates_it_as_hardened(tmp_path):
    unit = tmp_path / "evershard.service"
    unit.write_text((ROOT / "deploy/systemd/evershard.service").read_text().replace("/usr/local/bin", str(BIN)))
    assert unit.name not in run("systemd-analyze", "verify", unit).stderr
    run("systemd-analyze", "security", "--offline=true", "--threshold=20", unit)


def install(machines, home):
    """Runs steps 2 and 3 of the manual, with stand-ins for ssh and scp."""
    pack(home)
    (home / "deploy").symlink_to(ROOT / "deploy")
    cases = "".join(f'root@{machine.name}) {shlex.join(machine.shell())} "$2";; ' for machine in machines)
    steps = re.findall(r"(?s)```sh\n(.*?)```", MANUAL[MANUAL.index("## 2. ") : MANUAL.index("## 4. ")])
    prelude = f"""
        export HOME={shlex.quote(str(home))} PATH={shlex.quote(str(BIN))}:$PATH && cd
        ssh() {{ case $1 in {cases} *) false;; esac; }}
        scp() {{
            local to=${{!#}} file
            for file in "${{@:1:$#-1}}"; do ssh "${{to%:*}}" "cat > ${{to#*:}}${{file##*/}}" < "$file"; done
        }}
    """
    run("bash", "-ec", prelude + "".join(steps))


def wait_until_ready():
    wait_for("the cluster", lambda: all(request(name, 7401, "/readyz")[0] == 200 for name in NAMES))


def show(machine, name):
    return machine.run(f"systemctl show --value --property {name} evershard")


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def machines(network, home):
    shared = home / "checkpoints"
    shared.mkdir()
    os.chown(shared, USER, USER)
    machines = []
    with contextlib.ExitStack() as stack:
        for name in NAMES:
            machines.append(Machine(network, name, shared))
            stack.callback(machines[-1].destroy)
            machines[-1].boot()
        network.publish({machine.name: machine.ip for machine in machines})
        install(machines, home)
        try:
            wait_until_ready()
        finally:
            print(machines[0].run("journalctl --unit evershard --lines 30"))
        yield machines


@pytest.fixture
def certs(machines, home, monkeypatch):
    certs = home / "evershard-certs"
    monkeypatch.setenv("EVERSHARD_TLS_CA", str(certs / "ca.crt"))
    monkeypatch.setenv("EVERSHARD_TOKEN_FILE", str(certs / "admin.token"))
    return certs


def test_the_server_runs_in_its_sandbox(machines):
    process = f"/proc/{show(machines[0], 'MainPID')}"
    status = dict(re.findall(r"(?m)^(\w+):\t(\w+)", machines[0].run(f"cat {process}/status")))
    expected = {"Uid": str(USER), "Gid": str(USER), "CapBnd": "0" * 16, "NoNewPrivs": "1"}
    assert {name: status[name] for name in expected} == expected
    # systemd-nspawn installs filters too.
    assert int(status["Seccomp_filters"]) > int(machines[0].run("grep Seccomp_filters /proc/1/status").split()[1])
    paths = "/ /etc/evershard /usr/local/bin /var/lib /var/lib/evershard"
    writable = machines[0].run(f"for path in {paths}; do if test -w {process}/root$path; then echo $path; fi; done")
    assert writable == "/var/lib/evershard"


def test_a_shared_directory_takes_checkpoints_once_a_drop_in_allows_it(machines, certs):
    create = [BIN / "evershardctl", "--endpoints", ENDPOINTS, "checkpoint", "create", "--to=file:///mnt/checkpoints"]
    with es.connect(ENDPOINTS) as cluster:
        cluster.create_table("saved", dim=1, optimizer=es.SGD(lr=1.0)).push([1], [[1.0]])
    refused = run(*create, "--name=refused", check=False)
    assert refused.returncode and "Read-only file system" in refused.stderr, refused.stderr
    drop_in = "/etc/systemd/system/evershard.service.d/override.conf"
    for machine in machines:
        machine.run(f"mkdir $(dirname {drop_in})")
        machine.run(f"printf '[Service]\\nReadWritePaths=/mnt/checkpoints\\n' > {drop_in}")
        machine.run("systemctl daemon-reload && systemctl restart evershard")
        wait_until_ready()
    run(*create, "--name=allowed")


def test_a_node_does_not_stay_down_after_sighup(machines):
    """systemd counts death by this signal as a clean exit."""
    machines[2].run("systemctl kill --signal HUP evershard")
    time.sleep(1)
    assert show(machines[2], "ActiveState") != "inactive"
    wait_until_ready()


def test_nodes_stop_cleanly_and_return_with_their_rows_after_a_reboot(machines, certs):
    with es.connect(ENDPOINTS) as cluster:
        cluster.create_table("kept", dim=1, optimizer=es.SGD(lr=1.0), initializer=es.Zeros()).push([7], [[3.0]])
    machines[0].run("systemctl stop evershard")
    # Code 1 is an exit, as opposed to death by a signal.
    assert [show(machines[0], name) for name in ("Result", "ExecMainCode", "ExecMainStatus")] == ["success", "1", "0"]
    for machine in machines:
        machine.power_off()
    for machine in machines:
        machine.boot()
    wait_until_ready()
    with es.connect(ENDPOINTS) as cluster:
        assert cluster.table("kept").pull([7]).tolist() == [[-3.0]]


def test_the_demo_trains_through_a_kill_with_a_train_token(machines, certs, tmp_path):
    log = tmp_path / "demo.log"

    def down():
        token = (certs / "read.token").read_text().strip()
        nodes = json.loads(request(NAMES[0], 7401, "/api/cluster", ca=certs / "ca.crt", token=token)[1])["nodes"]
        return [node["id"] for node in nodes if not node["up"]]

    command = [sys.executable, "-m", "evershard.demo", "--endpoints", ENDPOINTS, "--kills=1", "--seconds=30"]
    environment = os.environ | {"EVERSHARD_TOKEN_FILE": certs / "train.token"}
    with open(log, "w") as output:
        demo = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output)
    try:
        wait_for("training", lambda: "Kill a node now" in log.read_text() or demo.poll() is not None, 180)
        assert demo.poll() is None, log.read_text()
        machines[1].run("systemctl kill --signal KILL evershard")
        wait_for("the dashboard to show it", lambda: down() == [2])
        wait_for("the dashboard to show its return", lambda: down() == [])
        assert demo.wait(600) == 0, log.read_text()
    finally:
        demo.kill()
    assert [show(machine, "NRestarts") for machine in machines] == ["0", "1", "0"]
    for expected in (f"https://{NAMES[0]}:7401/", "kill 1: node 2", "bit-identical to the undisturbed run"):
        assert expected in log.read_text()
