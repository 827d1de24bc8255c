"""The local state of `est.resume` in processes that get real signals, and on several simulated hosts."""

import datetime
import faulthandler
import multiprocessing
import os
import pathlib
import shutil
import signal
import socket
import sys
import time
import uuid

import numpy as np
import pytest
import torch
import torch.distributed as dist
from teams import eventually
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from evershard._local_state import objects, seals
from evershard._local_state.copies import Copies
from evershard._local_state.snapshot import Snapshot
from evershard._local_state.state import State
from evershard._step.hooks import Slot
from evershard.job import step_of

CONTEXT = multiprocessing.get_context("forkserver")


class Counter(nn.Module):
    """Its upload takes long enough for a DataLoader's workers to die meanwhile."""

    def __init__(self):
        super().__init__()
        self.register_buffer("steps", torch.zeros(1_000_000))


def enter(function, endpoints, name, home, rank, ranks, attempt, *arguments):
    os.setsid()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if ranks > 1:
        dist.init_process_group("gloo", f"file://{home}/store-{attempt}", datetime.timedelta(seconds=90), ranks, rank)
    job = es.connect(endpoints, namespace=name).job("job", ranks, on_dead_worker="wait", lease=60)
    function(job, rank, home, *arguments)


@pytest.fixture
def start(small, name, tmp_path):
    """Starts ranks, each in a process group of its own, and kills those that the test leaves."""
    started = []

    def start(function, ranks, *arguments):
        shared = (function, small.endpoints, name, tmp_path)
        new = [CONTEXT.Process(target=enter, args=(*shared, r, ranks, len(started), *arguments)) for r in range(ranks)]
        for process in new:
            process.start()
            started.append(process)
        return new

    yield start
    for process in started:
        if process.is_alive():
            process.kill()
        process.join()


@pytest.fixture
def team(small, name):
    with es.connect(small.endpoints, namespace=name) as cluster:
        yield cluster


def exit_codes(processes):
    for process in processes:
        process.join(60)
    return [process.exitcode for process in processes]


def assert_resumes_on_a_new_host(team, home, ranks, at_least):
    counter = Counter()
    with team.job("job", ranks, on_dead_worker="wait", lease=60).worker(0) as worker:
        clock = est.resume(worker, counter, directory=home / "new")
    assert clock >= at_least and (counter.steps == clock).all()


def load_and_count(job, rank, home, has_handler):
    if has_handler:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    with job.worker(rank) as worker:
        est.resume(worker, counter := Counter(), directory=home / "old", mirror=False)
        for step, _ in enumerate(DataLoader(range(10**6), num_workers=2, multiprocessing_context="fork")):
            counter.steps += 1
            worker.tick()
            if step == 5:
                (home / "ready").touch()


@pytest.mark.parametrize("has_handler", [False, True])
def test_sigterm_that_also_ends_the_loaders_workers(start, team, tmp_path, has_handler):
    (process,) = start(load_and_count, 1, has_handler)
    eventually((tmp_path / "ready").exists)
    os.killpg(process.pid, signal.SIGTERM)
    assert exit_codes([process])[0] in ((1, 3) if has_handler else (-signal.SIGTERM,))
    assert_resumes_on_a_new_host(team, tmp_path, 1, 6)


def wait_in_a_collective(job, rank, home, waiting, has_handler):
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    if has_handler:
        signal.signal(signal.SIGTERM, lambda *_: None)
    with job.worker(rank) as worker:
        est.resume(worker, counter := Counter(), directory=home / "old", mirror=False)
        for _ in range(3):
            counter.steps += 1
            worker.tick()
        if rank == waiting:
            (home / "ready").touch()
            dist.barrier()
        time.sleep(90)


@pytest.mark.parametrize(
    "waiting, has_handler, number",
    [(1, False, signal.SIGTERM), (0, True, signal.SIGTERM), (0, False, signal.SIGUSR1), (0, False, signal.SIGHUP)],
)
def test_a_signal_inside_a_collective(start, team, tmp_path, waiting, has_handler, number):
    process = start(wait_in_a_collective, 2, waiting, has_handler)[waiting]
    eventually((tmp_path / "ready").exists)
    time.sleep(0.2)
    os.kill(process.pid, number)
    if has_handler:
        eventually(lambda: team.table("evershard.state.job").size() > 4e6 / (3 * 4096))
        # The record follows the rows.
        time.sleep(1)
        assert process.is_alive()
    else:
        assert exit_codes([process]) == [-number]
    assert_resumes_on_a_new_host(team, tmp_path, 2, 3)


def fork_and_signal(job, rank, home):
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    reader.settimeout(30)
    signal.set_wakeup_fd(writer.fileno())
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    with job.worker(rank) as worker:
        est.resume(worker, nn.Linear(1, 1), directory=home)
        for _ in range(5):
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(30,))
            child.start()
            child.terminate()
            assert exit_codes([child]) == [-signal.SIGTERM]
            worker.tick()
        signal.raise_signal(signal.SIGHUP)
        signal.raise_signal(signal.SIGUSR1)
        assert reader.recv(9) == bytes([signal.SIGUSR1])
    assert signal.set_wakeup_fd(-1) == writer.fileno()
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    signal.signal(signal.SIGUSR1, signal.SIG_DFL), faulthandler.register(signal.SIGUSR1)
    with job.worker(rank) as worker:
        est.resume(worker, nn.Linear(1, 1), directory=home)
        signal.raise_signal(signal.SIGUSR1)


def test_children_and_event_loops_keep_their_signals(start):
    assert exit_codes(start(fork_and_signal, 1)) == [0]


def values_at(clock, rank):
    """Two large tensors that are always equal on the ranks, one that differs from clock 2 on, and a small one."""
    numbers = {"equal": clock, "also_equal": -clock, "drifts": 50 + clock + 10 * rank * (clock > 1)}
    large = {key: torch.full((250_000,), float(number)) for key, number in numbers.items()}
    return {"own": torch.tensor([rank, clock]), **large}


def train_on_hosts(job, rank, home, hosts, until):
    read_text, boot = pathlib.Path.read_text, str(uuid.UUID(int=ord(hosts[rank])))
    pathlib.Path.read_text = lambda path, *rest, **more: (
        boot if path.name == "boot_id" else read_text(path, *rest, **more)
    )
    kept, worker = nn.Module(), job.worker(rank)
    for key, value in values_at(0, rank).items():
        kept.register_buffer(key, value)
    for clock in range(est.resume(worker, kept, directory=home / "shared", mirror=False), until + 1):
        torch.testing.assert_close(dict(kept.state_dict()), values_at(clock, rank), rtol=0, atol=0)
        if clock < until:
            kept.load_state_dict(values_at(clock + 1, rank))
            worker.tick()
    dist.barrier()
    os._exit(0)


def test_hosts_share_a_directory_and_equal_tensors_are_kept_once(start, tmp_path):
    def megabytes():
        return sorted(round(path.stat().st_size / 1e6) for path in tmp_path.glob("shared/*/*") if path.stat().st_size)

    assert exit_codes(start(train_on_hosts, 2, "AB", 1)) == [0, 0]
    assert megabytes() == [3, 3]
    assert exit_codes(start(train_on_hosts, 2, "CB", 1)) == [0, 0]
    assert megabytes() == [3, 3, 3], "a host leaves the copies of the others"
    for hosts, until in (("CD", 2), ("ED", 4)):
        assert exit_codes(start(train_on_hosts, 2, hosts, until)) == [0, 0]
    assert megabytes() == [4, 4, 4, 4], "two copies on each host, and none of earlier hosts"


def share_copies(job, rank, home, is_overlapped):
    """Rank 0 is alone on its host."""

    def count(state, body, block, copy=State.copy):
        copied.append((block.stop - block.start) / state.size)
        # The writer must wait for the other rank.
        time.sleep(0.002 * bool(rank and not is_writer))
        copy(state, body, block)

    def commit(is_shared, reads_own=False):
        copied.clear()
        layer.weight.data += 1
        worker.tick()
        expected = layer.weight.detach().clone()
        layer.weight.data += 1
        step_of(worker).drain()
        share = 0.5 if rank and is_shared else float(is_writer)
        assert is_shared is None or sum(copied) == pytest.approx(share, abs=0.1)
        if is_writer or reads_own:
            assert torch.equal(Snapshot(tracker.last_copy()).whole(0, rank)["weight"], expected)
        dist.barrier()

    objects._SHARED_BYTES_MIN = objects._SHARED_BYTES_PER_RANK = 0
    seals.BLOCK_BYTES, State.copy = 40_000, count
    layer, worker, copied = nn.Linear(300, 400), job.worker(rank), []
    est.resume(worker, nn.parallel.DistributedDataParallel(layer), directory=home / "ABB"[rank])
    tracker = step_of(worker).hooks.get(Slot.STATE)
    is_writer = tracker._copier.is_writer
    for clock in range(8):
        if clock == 3:
            step_of(worker).queue.overlap(True, is_overlapped or None)
        if clock == 5 and is_writer:
            shutil.rmtree(home / "ABB"[rank])
        commit(True)
    borrow, Copies.borrow = Copies.borrow, lambda *_: None
    commit(False)
    Copies.borrow, tracker._objects.has_doubt = borrow, rank == 0
    commit(False)
    tracker._objects.has_doubt = False
    layer.weight.data += rank
    commit(False)
    layer.weight.data.zero_()
    for _ in range(4):
        commit(True)
    # The 16th commit compares everything, and keeps what differs at once.
    layer.weight.data[7, 7] += rank
    if is_overlapped:
        # Its hash is computed in the background, for the next commit.
        worker.tick()
        assert tracker._objects.trusts_ddp
    # The weights are most of the state, so each rank now writes its own.
    commit(None, reads_own=True)
    os._exit(0)


@pytest.mark.parametrize("is_overlapped", [False, True])
def test_the_ranks_of_a_host_share_the_copy_of_what_is_equal(start, is_overlapped):
    assert exit_codes(start(share_copies, 3, is_overlapped)) == [0, 0, 0]


class Sampler:
    def __init__(self, rank):
        self.state = {"order": np.arange(250_000), "raw": bytes(range(250)) * 4000, "own": np.full(5000, rank)}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def keep_arrays(job, rank, home, clock):
    kept, worker = Sampler(-1 if clock else rank), job.worker(rank)
    assert est.resume(worker, kept, directory=home / "host") == clock
    np.testing.assert_equal(kept.state, Sampler(rank).state)
    worker.tick()
    dist.barrier()
    os._exit(0)


def test_equal_arrays_are_kept_once(start, tmp_path):
    for clock in range(2):
        assert exit_codes(start(keep_arrays, 2, clock)) == [0, 0]
    assert round(max(path.stat().st_size for path in tmp_path.glob("host/*/*")) / 1e6) == 3


def train_sharded_layers(job, rank, home):
    from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh

    mesh = init_device_mesh("cpu", (2,))

    def train(job, until):
        layer = nn.ParameterList([distribute_tensor(torch.arange(15.0).view(5, 3), mesh, [Shard(0)])])
        optimizer = torch.optim.Adam(layer.parameters())
        with job.worker(rank) as worker:
            for _ in range(est.resume(worker, layer, optimizer, directory=home), until):
                layer[0].grad = layer[0].detach().sin()
                optimizer.step()
                worker.tick()
        dist.barrier()
        return layer[0].full_tensor()

    train(job, 2)
    assert torch.equal(train(job, 4), train(job.cluster.job("calm", 2), 4))


def test_each_rank_gets_its_part_of_a_dtensor(start):
    pytest.importorskip("torch.distributed.tensor")
    assert exit_codes(start(train_sharded_layers, 2)) == [0, 0]


def train_a_stream(job, rank, home):
    with job.worker(rank) as worker:
        est.resume(worker, torch.default_generator, directory=home)
        for batch in es.Stream(es.Files(str(home / "events"), int), 10, 0.1).batches(worker):
            assert len(batch)
            worker.tick()


def test_a_rank_without_events_takes_part_in_the_ticks(start, team, tmp_path):
    (tmp_path / "events").mkdir()
    (tmp_path / "events" / "only").write_text("1\n" * 50)
    processes = start(train_a_stream, 2)
    eventually(lambda: [one["offset"] for job in team.jobs() for one in job.get("stream", ())] == [100])
    assert all(process.is_alive() for process in processes)
