"""Gradient accumulation with `overlap=True`: only the push waits for the last commit, and the bits stay the same."""

import contextlib
import functools
import itertools
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import test_leased_ranks as leased
import torch
import torch.distributed as dist
from held_commits import HeldCommits
from test_run import team  # noqa: F401
from test_torch_overlap import ROW, BeforeSending, waits
from test_torch_pipeline import counter
from torch import nn
from torch_models import ADAGRAD, Net, adagrad, batch

import evershard as es
import evershard.torch as est
from evershard import ctl
from evershard._step.queue import StepQueue
from evershard._torch.device import pooling
from evershard._torch.grad import exchange
from evershard._torch.pull import ahead
from evershard.job import step_of

# ruff: noqa: F811
ROWS = 12


@pytest.fixture(autouse=True)
def sums_and_outputs_are_in_the_background(monkeypatch):
    monkeypatch.setattr(exchange, "HALVED_FLOATS_MIN", 0)
    monkeypatch.setattr(pooling, "BACKGROUND_FLOATS_MIN", 0)
    est.timings(reset=True)


@pytest.fixture
def held(monkeypatch):
    return HeldCommits(monkeypatch.setattr)


def step_ends(seed):
    """For each batch, whether it ends a step. Three steps of one batch make a pipeline expect more of them."""
    rng = random.Random(seed)
    yield from [True] * 3
    while True:
        yield from rng.choice([[True] * 3, [False, True], [False] * 3 + [True], [False] * 6 + [True]])


def in_step(run, loader, ends):
    """Yields the batches, and steps after those that end a step. The pattern `ends` repeats."""
    for ids in run.batches(loader):
        yield ids
        if ends[run.batch % len(ends)]:
            run.optimizer.step()
            run.optimizer.zero_grad()


@pytest.mark.parametrize("seed", range(4))
def test_lookups_have_the_uncommitted_step_and_every_write_of_another_client(team, name, tmp_path, held, seed):
    def write():
        ids = rng.sample(range(ROWS), 3)
        kind = rng.choice(["add", "assign", "remove", "commit", None, None])
        if kind == "add":
            table.add(ids, [[100.0]] * 3)
            stored[ids] += 100
        elif kind == "assign":
            table.assign(ids, [[-7.0]] * 3)
            stored[ids] = -7
        elif kind == "remove":
            table.remove(ids)
            stored[ids] = 0
        elif kind == "commit":
            step_of(run.optimizer.worker).drain()
            commit()

    def commit():
        stored.add_(committing)
        committing.zero_()

    rng = random.Random(seed)
    loader = [torch.tensor(rng.choices(range(ROWS), k=5)) for _ in range(40)]
    ends = [*itertools.islice(step_ends(seed), 39), True]
    stored, committing, accumulated = torch.zeros(3, ROWS)
    with est.Run(team, name, counter(team, name), overlap=True, directory=tmp_path) as run, team._another() as other:
        table = other.table(name)
        for at, ids in enumerate(in_step(run, loader, ends)):
            if at == 1:
                # The first step of a loop commits at once.
                commit()
            write()
            rows = run.model(ids)
            (-rows).sum().backward()
            assert held.is_holding == bool(committing.any()), at
            assert rows.flatten().tolist() == (stored + committing)[ids].tolist(), at
            accumulated += ids.bincount(minlength=ROWS)
            write()
            if ends[at]:
                commit()
                committing += accumulated
                accumulated.zero_()
    commit()
    assert team.table(name).pull(range(ROWS)).ravel().tolist() == stored.tolist()
    assert waits() == 1


def until_pulled(cluster, count):
    deadline = time.monotonic() + 60
    while cluster.stats()["rows_pulled"] < count:
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.mark.parametrize("is_reply_late", [False, True])
@pytest.mark.parametrize("events", ["", "commit", "write", "write commit", "commit write"])
def test_a_micro_batch_pulls_its_rows_again_only_after_another_write(
    private, name, tmp_path, held, monkeypatch, events, is_reply_late
):
    """The events come between a pull and its lookup. With a late reply, the worker does not know of the commit."""
    few = torch.arange(2000, 2010)
    many = torch.arange(1000)
    loader = [few] * 5 + [many] + [few] * 3 + [many] + [few] * 2
    module = counter(private, name)
    with est.Run(private, name, module, overlap=True, directory=tmp_path) as run, private._another() as other:
        actions = {
            "write": lambda: other.table(name).add([1], [[100.0]]),
            "commit": lambda: step_of(run.optimizer.worker).queue.drain(),
        }
        for at, ids in enumerate(in_step(run, loader, [False] * 3 + [True])):
            if at == 8:
                before = private.stats()["rows_pulled"]
            with monkeypatch.context() as patch:
                if at == 9:
                    until_pulled(private, before + 1000)
                    for event in events.split():
                        actions[event]()
                    if is_reply_late:
                        patch.setattr(StepQueue, "is_committing", True)
                rows = run.model(ids)
            if at == 9:
                assert rows.flatten().tolist() == [1, 101 if "write" in events else 1] + [1] * 998
                assert (private.stats()["rows_pulled"] - before >= 2000) == ("write" in events)
            (-rows).sum().backward()


@pytest.fixture
def private(binary):
    """No other test's jobs or tables write to its logs."""
    with es.local(1, 2, durability="memory") as cluster:
        yield cluster


def test_a_lookup_after_a_failed_commit_has_none_of_its_rows(small, name):
    module = counter(small, name)
    # Rows that do not exist would be pulled again anyway.
    ids = torch.arange(1000)
    module.table.assign(ids, torch.zeros(1000, 1))
    gate = threading.Event()
    before = 0
    with pytest.raises(ZeroDivisionError), small.job(name, 1).worker(0) as worker:
        BeforeSending(worker, lambda: gate.wait(60) / 0)
        optimizer = est.Optimizer(module, worker)
        for at, _ in enumerate(est.pipeline(module, [ids] * 9, overlap=True)):
            if at == 7:
                until_pulled(small, before + 1500)
                gate.set()
                with pytest.raises(ZeroDivisionError):
                    step_of(worker).queue.drain()
                seen = module(ids).unique().tolist()
                raise ZeroDivisionError
            before = small.stats()["rows_pulled"]
            (-module(ids)).sum().backward()
            if at % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
                worker.tick()
    assert seen == [3]


@pytest.fixture
def evicting(binary):
    with es.local(1, 1, durability="memory", server_args=["--eviction-interval-ms=50"]) as cluster:
        yield cluster


def test_a_micro_batch_sees_an_eviction_that_precedes_the_commit(evicting, name, tmp_path, held):
    rule = es.Eviction(expire_seconds=3600)
    module = est.Embedding(table=evicting.create_table(name, 1, es.SGD(lr=1), es.Zeros(), eviction=rule))
    seen = []
    with est.Run(evicting, name, module, overlap=True, directory=tmp_path) as run, evicting._another() as other:
        table = other.table(name)
        for at, ids in enumerate(in_step(run, [ROW] * 6, [False, True])):
            if at == 5:
                table.set_rules(eviction=es.Eviction(expire_seconds=1))
                deadline = time.monotonic() + 60
                while table.pull([0]).item() and time.monotonic() < deadline:
                    time.sleep(0.05)
                assert held.is_holding
            rows = run.model(ids)
            (-rows).sum().backward()
            seen.append(rows.item())
    assert seen == [0, 0, 2, 2, 4, 2]


def test_rows_are_pulled_one_batch_ahead_however_long_the_commit_takes(team, name, tmp_path, held):
    module = counter(team, name)
    loader = list(torch.arange(1200).view(12, 100))
    module.table.assign(range(1200), torch.ones(1200, 1))
    with est.Run(team, name, module, overlap=True, directory=tmp_path) as run:
        for at, ids in enumerate(in_step(run, loader, [False] * 3 + [True])):
            run.model(ids).sum().backward()
            if at == 7:
                before = team.stats()["rows_pulled"]
            if 8 <= at < 11:
                (found,) = ahead.engine_of(team).upcoming.found.values()
                assert found.ahead is not None and held.is_holding
                # Each early pull may also read a row of each shard for its index.
                assert team.stats()["rows_pulled"] - before <= (at - 6) * 102


def test_no_micro_batch_passes_a_failed_commit(small, name):
    module = counter(small, name)
    gate = threading.Event()
    with pytest.raises(ZeroDivisionError), small.job(name, 1).worker(0) as worker:
        BeforeSending(worker, lambda: gate.wait(60) / 0)
        optimizer = est.Optimizer(module, worker)
        for at, ids in enumerate(est.pipeline(module, [ROW] * 9, overlap=True)):
            if at == 8:
                gate.set()
                step_of(worker).queue.thread.join(60)
                pytest.fail(f"read {module(ids)}")
            (-module(ids)).sum().backward()
            if at % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
                worker.tick()
    assert small.table(name).pull([0]).item() == 3


def test_lookups_do_not_wait_while_a_step_is_partly_applied(small, name):
    """Each shard logs and applies a step in about eight parts."""
    count = 8000
    module = est.Embedding(table=small.create_table(name, 512, es.SGD(lr=1), es.Zeros()))
    ids = torch.arange(0, count, 50)
    with small.job(name, 1).worker(0) as worker:
        module.worker = worker
        for step in est.pipeline(module, range(6), overlap=True):
            worker.push(module.table, range(count), torch.full((count, 512), -1.0))
            worker.tick()
            while step_of(worker).queue.is_committing:
                assert (module(ids) == step + 1).all()
    small.drop_table(name)
    assert waits() == 1


def test_staleness_counts_batches(small, name):
    module = counter(small, name)
    seen = []
    with small.job(name, 1).worker(0) as worker:
        optimizer = est.Optimizer(module, worker)
        for at, ids in enumerate(est.pipeline(module, [ROW] * 9, staleness=1)):
            rows = module(ids)
            (-rows).sum().backward()
            seen.append(rows.item())
            if at % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
                worker.tick()
    assert seen == [0, 0, 0, 0, 3, 3, 3, 6, 6]


def train(cluster, label, loader, ends, overlap):
    """The losses and the final weights. Without `overlap`, the loop has no pipeline either."""
    torch.manual_seed(0)
    model = est.convert(Net(), cluster, ADAGRAD, name=label)
    losses = []
    with cluster.job(label, 1, lease=60).worker(0) as worker:
        optimizer = est.Optimizer(model, worker, local=adagrad(model))
        batches = est.pipeline(model, loader, overlap=True, read_ahead=True) if overlap else loader
        for ids, is_last in zip(batches, ends):
            loss = model(ids)
            loss.backward()
            losses.append(loss.item())
            if is_last:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
                worker.tick()
    return losses, nn.utils.parameters_to_vector(est.materialize(model).parameters()).tolist()


@pytest.mark.parametrize("seed", range(3))
def test_bits_survive_server_kills_splits_and_checkpoints(binary, tmp_path, seed):
    def kill():
        cluster.kill_node(other.routing()["shards"][0]["leader"] or 1)

    def disturb():
        split = functools.partial(ctl.run, other, "shard", "split", "0")
        faults = [kill, split, functools.partial(other.checkpoint, tmp_path.as_uri(), "one")]
        for fault in faults[seed:] + faults[:seed]:
            fault()

    def data():
        for at in itertools.count():
            if at == 6 + seed:
                disturbing.append(pool.submit(disturb))
            if at > 40 and disturbing[0].done():
                return disturbing[0].result()
            yield batch(at)

    disturbing = []
    with es.local(3, 2) as cluster, es.connect(cluster.endpoints, timeout=60) as other, ThreadPoolExecutor(1) as pool:
        found = train(cluster, "disturbed", data(), step_ends(seed), True)
        assert found == train(cluster, "calm", map(batch, range(len(found[0]))), step_ends(seed), False)


def train_ranks(cluster, home, runs):
    exchange.HALVED_FLOATS_MIN = 0
    pooling.BACKGROUND_FLOATS_MIN = 0
    held = HeldCommits(setattr)
    ends = [*itertools.islice(step_ends(1), 23), True]
    for label, options, fatal_batch in runs:
        torch.manual_seed(0)
        model = Net()
        options = {**options, "local": lambda _, model=model: adagrad(model), "directory": home, "lease": 30}
        with est.Run(cluster, label, model, ADAGRAD, harmless=["steps"], **options) as run:
            steps = 0
            for at, ids in run.batches([(at, batch(2 * at + run.rank)) for at in range(len(ends))]):
                with run.model.no_sync() if at % 3 and not ends[at] else contextlib.nullcontext():
                    run.model(ids).backward()
                assert held.is_holding == (steps > 1 and options["overlap"]), at
                if (at, run.rank) == (fatal_batch, 1):
                    os.kill(os.getpid(), signal.SIGKILL)
                if ends[at]:
                    run.optimizer.step()
                    run.optimizer.zero_grad()
                    steps += 1
            weights = nn.utils.parameters_to_vector(run.materialize().parameters())
        torch.save(weights, home / f"{label}-{dist.get_rank()}.pt")


def test_ranks_keep_their_bits_when_one_dies_between_micro_batches(small, name, tmp_path):
    def launch(*runs):
        return leased.launch(tmp_path, 2, train_ranks, small.endpoints[0], tmp_path, runs)

    ddp = (f"{name}-ddp", {"overlap": True})
    sharded = (f"{name}-sharded", {"overlap": True, "distributed": "sharded"})
    assert launch((name, {"overlap": False}, None), (*ddp, 12))[1] == -signal.SIGKILL
    assert launch((*ddp, None), (*sharded, 13))[1] == -signal.SIGKILL
    assert launch((*sharded, None)) == [0, 0]
    expected, *others = map(torch.load, tmp_path.glob("*.pt"))
    assert [torch.equal(one, expected) for one in others] == [True] * 5
