"""Ranks that stop without their servers leave the local state on shared storage, and the next start uses it."""

import concurrent.futures
import os
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import hosts
import numpy as np
import pytest
import torch
from teams import eventually

import evershard as es
import evershard.torch as est
from evershard._local_state import rescue
from evershard._local_state.copies import Copies
from evershard._local_state.state import State


def train(endpoints, home, stop_at):
    """Its host's copies are in the working directory."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(8, 2), torch.nn.Linear(2, 1))
    options = {"local": torch.optim.Adam, "directory": Path.cwd(), "mirror": False, "resident": False}
    with est.Run(es.connect(endpoints, timeout=4), Path(home).name, model, es.SGD(lr=0.1), **options) as run:
        for ids in run.batches(torch.arange(8)[:, None]):
            if run.step == int(stop_at):
                Path("waiting").touch()
                while not Path("go").exists():
                    time.sleep(0.05)
            run.model(ids).square().sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    print("weights", [one.tolist() for one in run.materialize().parameters()], flush=True)


@pytest.mark.parametrize("ending", ["sigterm", "error"])
def test_a_run_continues_on_another_host_after_it_has_lost_its_quorum(binary, tmp_path, enter, ending):
    def start(name, host, stop_at):
        command = [__file__, ",".join(cluster.endpoints), tmp_path / name, stop_at]
        return enter(hosts.Host(tmp_path / host, command, **{rescue.VARIABLE: str(tmp_path / "states")}))

    cluster = enter(es.local(1, 1))
    calm = start("calm", "calm", -1)
    assert calm.status() == 0 and not (tmp_path / "states").exists(), calm.log
    first = start("run", "first", 5)
    eventually((first.home / "waiting").exists)
    cluster.kill_node(1)
    if ending == "sigterm":
        os.kill(first.launcher.pid, signal.SIGTERM)
    else:
        (first.home / "go").touch()
    assert first.status() != 0
    shutil.rmtree(first.home)
    cluster.start_node(1)
    second = start("run", "second", -1)
    assert second.status() == 0 and re.search("continues at step [45]", second.log), second.log
    assert second.log.splitlines()[-1] == calm.log.splitlines()[-1]
    assert len(list((tmp_path / "states").iterdir())) == 1


def test_many_writers_leave_one_synced_file_and_damage_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setenv(rescue.VARIABLE, str(tmp_path / "states"))
    synced, fsync = set(), os.fsync
    monkeypatch.setattr(os, "fsync", lambda descriptor: (fsync(descriptor), synced.add(os.fstat(descriptor).st_ino)))
    data = np.random.default_rng(0).integers(256, size=100_000, dtype=np.uint8)
    copies = Copies("key", tmp_path / "host")
    copies.write("run", 0, 7, State([data]))
    copies.write("other", 0, 7, State([data]))
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: rescue.Rescue(copies).write(("run", "before")), range(4)))
    (path,) = (tmp_path / "states").iterdir()
    assert {path.stat().st_ino, path.parent.stat().st_ino} <= synced
    assert rescue.Rescue(copies).read("run", 7) == data.tobytes()
    intact = path.read_bytes()
    for damaged in (b"", intact[:-1], intact + b"\0", bytes([intact[0] ^ 1]) + intact[1:]):
        path.write_bytes(damaged)
        assert rescue.Rescue(copies).read("run", 7) is None
    path.with_name("key-run-8").write_bytes(intact)
    assert rescue.Rescue(copies).read("run", 8) is None


if __name__ == "__main__":
    train(*sys.argv[1:])
