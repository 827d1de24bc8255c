"""Only one start writes a job's directory, although every lock here is granted, and an earlier start keeps running."""

import concurrent.futures
import contextlib
import fcntl
import json
import os
import random
import signal
import subprocess
import threading
import types

import numpy as np
import pytest
from teams import eventually

import evershard as es
from evershard._tools.slurm import takeover
from evershard._tools.slurm.claim import Busy, Claim, Superseded
from evershard._tools.slurm.directory import Directory
from evershard._tools.slurm.job import Start
from evershard.binary import find_server
from evershard.local import free_ports


@pytest.fixture(autouse=True)
def local_locks(monkeypatch):
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)


def job(restarts):
    return types.SimpleNamespace(id="7", task=None, nodes=["a"], start=Start("", "7", restarts))


def test_one_of_many_jobs_gets_the_directory(tmp_path):
    def claim(number):
        barrier.wait()
        with contextlib.suppress(Busy):
            return Claim(tmp_path, Start("", str(number), 0), lambda _: "RUNNING")

    barrier = threading.Barrier(6)
    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        for first in range(0, 120, 6):
            (winner,) = filter(None, pool.map(claim, range(first, first + 6)))
            winner.require()
            winner.release()


def test_a_superseded_start_changes_nothing(tmp_path, monkeypatch):
    old = Directory(tmp_path, job(0), False)
    new = Directory(tmp_path, job(1), False)
    new.claim.publish("env", "new")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    old.record.cluster_id = "old"
    for act in (old.save, old.prepare_data, old.claim.require, lambda: old.claim.discard(tmp_path / "env")):
        with pytest.raises(Superseded):
            act()
    old.claim.release()
    # This one was frozen before it came to the directory.
    monkeypatch.setattr(Start, "is_outdated", lambda _: True)
    with pytest.raises(Superseded):
        Directory(tmp_path, job(0), False)
    assert before == {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"cluster": 1, "job": [], "restarts": "0"}'])
def test_a_damaged_claim_is_reported(tmp_path, text):
    (Directory(tmp_path, job(0), False).claim.path / "start.json").write_text(text)
    with pytest.raises(es.Corrupt, match="cannot read"):
        Directory(tmp_path, job(1), False)


def test_a_record_cannot_name_a_folder_elsewhere(tmp_path):
    Directory(tmp_path, job(0), False).claim.release()
    record = json.loads((tmp_path / "slurm.json").read_text())
    (tmp_path / "slurm.json").write_text(json.dumps({**record, "folders": ["../home"]}))
    with pytest.raises(es.Corrupt, match="names the folders"):
        Directory(tmp_path, job(1), False)


def test_copies_show_one_moment(tmp_path, monkeypatch):
    def copy_and_write(source, target):
        duplicate(source, target)
        if writes:
            for name in "ab":
                (tmp_path / name / "identity").write_text("written" * writes.pop())

    writes, duplicate = [2, 2], takeover._duplicate
    monkeypatch.setattr(takeover, "_duplicate", copy_and_write)
    monkeypatch.setattr(takeover, "_RETRY_SECONDS", 0)
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "identity").write_text("first")
    takeover.duplicate({tmp_path / name: tmp_path / f"{name}-copy" for name in "ab"})
    assert {(tmp_path / f"{name}-copy/identity").read_text() for name in "ab"} == {"written" * 2}


@pytest.mark.parametrize("seed", range(2))
def test_servers_that_thaw_cannot_change_what_later_starts_read(binary, tmp_path, enter, monkeypatch, seed):
    """Small segments and frequent flushes make each server reuse and delete its files all the time."""

    def start(restarts):
        directory = Directory(tmp_path / "data", job(restarts), False)
        if restarts and draw.random() < 0.5:
            with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
                patch.setattr(takeover.files, "sync", lambda _: signal.default_int_handler(2, None))
                directory.prepare_data()
            directory = Directory(tmp_path / "data", job(restarts), False)
        directory.prepare_data()
        port = free_ports(2)
        flags = [f"--data={directory.data_of(1)}", f"--listen=127.0.0.1:{port}", f"--http=127.0.0.1:{port + 1}"]
        flags += ["--log-segment-bytes=1MiB", "--log-retain-bytes=1MiB", "--flush-interval-ms=50"]
        flags += ["--flush-log-factor=0", "--bootstrap-shards=2", "--bootstrap-replicas=1"]
        with open(tmp_path / "log", "a") as log:
            server = subprocess.Popen([find_server(), "server", *flags], stdout=log, stderr=log)
        enter(contextlib.ExitStack()).callback(lambda: (server.kill(), server.wait()))
        endpoint = f"http://127.0.0.1:{port}"
        definition = ("counts", 256, es.SGD(lr=1.0))
        eventually(lambda: es.connect(endpoint, timeout=5).create_table(*definition) is not None, es.EvershardError)
        return server, es.connect(endpoint).table("counts"), es.connect(endpoint, timeout=1).table("counts")

    def push(table, count):
        for _ in range(count):
            table.push(ids, np.full((len(ids), 256), -1, np.float32))

    draw = random.Random(seed)
    ids, pushes, old = np.arange(300), 0, None
    for restarts in range(4):
        server, table, hasty = start(restarts)
        if old is not None:
            os.kill(old[0].pid, signal.SIGCONT)
            with contextlib.suppress(es.EvershardError):
                push(old[1], 30)
        assert (table.pull(ids) == pushes).all(), (tmp_path / "log").read_text()[-3000:]
        push(table, count := draw.randrange(10, 40))
        pushes += count
        if old is not None:
            with contextlib.suppress(es.EvershardError):
                push(old[1], 5)
        os.kill(server.pid, signal.SIGSTOP)
        old = (server, hasty)
    assert len(list((tmp_path / "data").glob("server-1*/identity"))) == 1
