"""By default, servers and tools keep their rows from other users, and leave alone what is not theirs."""

import http.client
import os
import stat
import subprocess
import sys
from urllib.parse import urlsplit

import numpy as np
import pytest

import evershard as es
from evershard import binary as binaries
from evershard import ctl

NOBODY = 65534
AS_NOBODY = f"""
import encodings.idna, http.client, os, sys, evershard as es
os.setuid({NOBODY})
for page in ("/readyz", "/metrics"):
    connection = http.client.HTTPConnection(sys.argv[2], timeout=60)
    connection.request("GET", page)
    print(connection.getresponse().status == 200)
try:
    es.connect(sys.argv[1]).tables()
    print(True)
except es.AccessDenied:
    print(False)
"""

needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs root, to act as a second user")


@pytest.fixture(scope="module")
def insecure(binary):
    with es.local(1, 1, durability="memory", server_args=["--insecure", "--http-names=proxy.example"]) as cluster:
        yield cluster


@needs_root
def test_another_user_gets_only_the_probes_unless_the_server_is_insecure(small, insecure):
    def admitted(cluster):
        command = [sys.executable, "-c", AS_NOBODY, cluster.endpoints[0], urlsplit(cluster.dashboard).netloc]
        return subprocess.check_output(command, text=True, timeout=120).split()

    assert admitted(small) == ["True", "False", "False"]
    assert admitted(insecure) == ["True", "True", "True"]


def test_pages_are_served_only_under_known_host_names(small, insecure):
    def status(cluster, host):
        connection = http.client.HTTPConnection(urlsplit(cluster.dashboard).netloc, timeout=60)
        connection.request("GET", "/metrics", headers={"Host": host})
        with connection.getresponse() as response:
            return response.status

    hosts = ["localhost:8000", "proxy.example", "news.example"]
    assert [status(small, host) for host in hosts] == [200, 403, 403]
    assert [status(insecure, host) for host in hosts] == [200, 200, 403]


def test_data_and_new_targets_are_private(binary, tmp_path):
    data = tmp_path / "cluster/node-1/data"
    es.local(1, 1, str(tmp_path / "cluster")).close()
    data.chmod(0o755)
    with es.local(dir=str(tmp_path / "cluster")) as cluster:
        cluster.checkpoint((tmp_path / "target").as_uri(), "first")
    assert stat.S_IMODE(data.stat().st_mode) == 0o700
    assert not (tmp_path / "target").stat().st_mode & stat.S_IRWXO


@pytest.mark.parametrize(
    "words, found",
    [(["server", "--node-id=1", "--data"], "replays/game"), (["dev", "--nodes=1", "--dir"], "control")],
    ids=["server", "dev"],
)
def test_a_new_directory_with_other_files_is_refused(binary, tmp_path, words, found):
    port = sys.modules["evershard.local"].free_ports(2)
    ports = {"server": [f"--listen=127.0.0.1:{port}", f"--http=127.0.0.1:{port + 1}"], "dev": [f"--base-port={port}"]}
    (tmp_path / found).parent.mkdir(exist_ok=True)
    (tmp_path / found).write_text("mine")
    command = [binary, *words, tmp_path, *ports[words[0]]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert done.returncode != 0 and found.split("/")[0] in done.stderr
    assert (tmp_path / found).read_text() == "mine"


def test_an_import_over_rows_needs_a_confirmation(small, name, tmp_path):
    np.save(tmp_path / "rows.npy", np.ones((2, 1), np.float32))
    table = small.create_table(name, 1)
    command = ["table", "import", str(tmp_path / "rows.npy"), f"--table={name}"]
    ctl.run(small, *command)
    table.add([0], [[1.0]])
    with pytest.raises(es.EvershardError, match="--yes"):
        ctl.run(small, *command)
    assert table.pull([0]) == 2
    ctl.run(small, *command, "--yes")
    assert table.pull([0]) == 1


def test_f16_weights_saturate_and_an_import_beyond_them_writes_nothing(small, name, tmp_path):
    table = small.create_table(name, 2, es.SGD(lr=1.0), dtype="f16")
    rows = np.ones((200_000, 2), np.float32)
    rows[-1, 1] = 1e5
    np.save(tmp_path / "rows.npy", rows)
    with pytest.raises(es.EvershardError, match="row 199999"):
        table.load(tmp_path / "rows.npy")
    assert table.size() == 0
    for _ in range(2):
        table.push([0], [[6e4, -6e4]])
    assert table.pull([0]).tolist() == [[-65504, 65504]]


@pytest.fixture
def built(tmp_path, monkeypatch):
    """The only server: the one that `make build` leaves in the checkout `tmp_path`."""
    program = tmp_path / "bin/evershard"
    for folder in (program.parent, tmp_path / ".venv", tmp_path / "work"):
        folder.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    monkeypatch.delenv("EVERSHARD_BIN", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "work"))
    monkeypatch.setattr("importlib.metadata.distributions", lambda name: [])
    monkeypatch.setattr(sys, "prefix", str(tmp_path / ".venv"))
    return program


def test_the_server_is_sought_beside_the_environment_but_not_around_the_working_directory(built, tmp_path, monkeypatch):
    assert binaries.find_binary() == str(built)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "work/elsewhere"))
    for folder in (tmp_path, tmp_path / "work"):
        monkeypatch.chdir(folder)
        with pytest.raises(es.InvalidArgument, match="EVERSHARD_BIN"):
            binaries.find_binary()


@needs_root
def test_a_server_of_another_user_is_not_run(built):
    os.chown(built, NOBODY, NOBODY)
    with pytest.raises(es.InvalidArgument, match="EVERSHARD_BIN"):
        binaries.find_binary()
