"""`est.pipeline` gives the results of the plain loop, and `est.timings` accounts for a step."""

import contextlib
import copy
import time

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from torch_models import ADAGRAD, DIM, ROWS, Net, adagrad, batch, learn, on_ranks, pair, train

import evershard as es
import evershard.torch as est
from evershard._torch.pull import ahead

STEPS = 12


@pytest.fixture(autouse=True)
def every_push_is_staged(monkeypatch):
    monkeypatch.setattr(ahead, "STAGED_BYTES_MIN", 0)


def run(cluster, name, loader, piped, after_step=lambda model, step: None, worker=None, plain=None, **options):
    """The losses and the final weights."""
    torch.manual_seed(0)
    model = est.convert(copy.deepcopy(plain or Net()), cluster, ADAGRAD, name=f"{name}.{piped}", if_exists="resume")
    optimizer, losses = est.Optimizer(model, worker, local=adagrad(model)), []
    if worker is not None:
        worker.barrier()
    for step, ids in enumerate(est.pipeline(model, loader, **options) if piped else loader):
        loss = model(ids)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if worker is not None:
            worker.tick()
        losses.append(loss.item())
        after_step(model, step)
    return losses, {key: value.tolist() for key, value in est.materialize(model).state_dict().items()}


def batches(first=0):
    return [batch(first + step) for step in range(STEPS)]


def counter(cluster, name):
    """A module whose row 0 counts the steps that have reached it."""
    return est.Embedding(table=cluster.create_table(name, 1, es.SGD(lr=1), es.Zeros()))


def test_rows_are_pulled_ahead_and_equal_those_of_the_plain_loop(cluster, name, calls):
    expected = run(cluster, name, batches(), False)
    plain_pulls = calls.count("pull_many")
    calls.clear()
    assert run(cluster, name, batches(), True) == expected
    assert calls.count("pull_many") == plain_pulls - (STEPS - 2) and "push_many" not in calls


def test_only_changed_rows_are_pulled_again(small, name):
    module, ids = counter(small, name), torch.arange(1000).view(10, 100)
    module.table.assign(ids, torch.ones(10, 100, 1))
    before = small.stats()["rows_pulled"]
    for part in est.pipeline(module, ids):
        learn(module, module(part).sum())
    assert small.stats()["rows_pulled"] - before == 1000


@pytest.mark.parametrize("staged", [False, True])
def test_expected_and_unexpected_lookups_see_both_stages_of_a_push(small, name, monkeypatch, staged):
    monkeypatch.setattr(ahead, "STAGED_BYTES_MIN", 0 if staged else 1 << 30)
    module, counts = counter(small, name), torch.zeros(700)
    before, windows = small.stats()["messages_acked"], torch.arange(700).unfold(0, 100, 50)
    for step, ids in enumerate(est.pipeline(module, windows)):
        if step % 3 == 2:
            assert torch.equal(module(torch.arange(700).flip(0)).flatten(), counts.flip(0))
        rows = module(ids)
        assert torch.equal(rows.flatten(), counts[ids])
        learn(module, (-rows).sum())
        counts[ids] += 1
    assert module.table.pull(range(700)).ravel().tolist() == counts.tolist()
    # The first push has no plan yet, and the last no next batch.
    stages = len(windows) + staged * (len(windows) - 2)
    assert small.stats()["messages_acked"] - before == stages * len(small.routing()["shards"])


@pytest.mark.parametrize("change", ["remove", "clear", "assign"])
def test_another_client_changes_rows_that_were_pulled_ahead(small, name, change):
    arguments = {"remove": [range(1, ROWS, 2)], "clear": [], "assign": [range(ROWS), np.ones((ROWS, DIM))]}[change]
    with es.connect(small.endpoints) as other:

        def after_step(model, step):
            if step % 3 == 2:
                model.item.table.size()
                getattr(other.table(model.item.table.name), change)(*arguments)

        assert run(small, name, batches(), True, after_step) == run(small, name, batches(), False, after_step)


@pytest.mark.parametrize("staleness", [0, 1])
def test_rows_are_evicted_after_they_were_pulled_ahead(binary, staleness):
    def wait_for(condition):
        deadline = time.monotonic() + 30
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.02)

    with es.local(1, 1, durability="memory", server_args=["--eviction-interval-ms", "50"]) as cluster:
        table = cluster.create_table("rows", 1, es.SGD(lr=1), es.Constant(7), eviction=es.Eviction(steps_to_live=3))
        module, loader, seen = est.Embedding(table=table), torch.arange(60).view(6, 10), []
        table.assign(loader, torch.ones(6, 10, 1))
        for step, ids in enumerate(est.pipeline(module, loader, staleness=staleness)):
            seen.append(module(ids).mean().item())
            if step == 3:
                wait_for(lambda: cluster.stats()["rows_pulled"] == 50)
                with es.connect(cluster.endpoints) as other, other.job("ageing", 1).worker(0) as worker:
                    for _ in range(8):
                        worker.push(other.table("rows"), [99], [[1.0]])
                        worker.tick()
                    wait_for(lambda: other.table("rows").size() == 1)
        assert seen == [1, 1, 1, 1, 1 if staleness else 7, 7]


def test_bsp_workers_keep_their_bits_through_a_server_kill(binary):
    plain = Net()
    with es.local(3, 4, durability="memory") as cluster:

        def work(piped, rank):
            def after_step(model, step):
                if piped and (rank, step) == (0, 5):
                    cluster.kill_node(cluster.routing()["shards"][0]["leader"])

            with es.connect(cluster.endpoints) as own, own.job(f"job-{piped}", 3, lease=60).worker(rank) as worker:
                return run(own, "bsp", batches(100 * rank), piped, after_step, worker, plain)

        expected = on_ranks(3, lambda rank: work(False, rank))
        assert on_ranks(3, lambda rank: work(True, rank)) == expected


def test_loader_workers_and_leased_partitions(small, name):
    def loader():
        return DataLoader(torch.cat(batches()), 8, shuffle=True, num_workers=1)

    assert run(small, name, loader(), True) == run(small, name, loader(), False)
    results = []
    for piped in (False, True):
        with small.job(f"{name}.{piped}", 1).worker(0) as worker:
            leased = est.PartitionDataset(worker, range(STEPS), 8, batch)
            results.append(run(small, f"{name}.leased", leased, piped, worker=worker))
    assert results[0] == results[1] and len(results[0][0]) == STEPS


def drawing():
    return (torch.randint(ROWS, (8, 3)) for _ in range(STEPS))


def overwriting():
    buffer = batch(0)
    return (buffer.copy_(batch(step)) for step in range(STEPS))


@pytest.mark.parametrize("loader", [drawing, overwriting])
@pytest.mark.parametrize("read_ahead", [False, True])
def test_a_loader_that_reading_ahead_would_change_is_read_in_turn(small, name, loader, read_ahead):
    def draw(model, step):
        torch.rand(1)

    with pytest.warns(UserWarning, match="stops reading ahead") if read_ahead else contextlib.nullcontext():
        piped = run(small, name, loader(), True, draw, read_ahead=read_ahead)
    assert piped == run(small, name, loader(), False, draw)


@pytest.mark.parametrize("staleness", [0, 1, 3])
def test_rows_lack_at_most_the_stated_number_of_steps(cluster, name, staleness):
    module = counter(cluster, name)
    for step, ids in enumerate(est.pipeline(module, [torch.zeros(1, dtype=torch.long)] * 50, staleness=staleness)):
        count = module(ids)
        assert step - staleness <= count.item() <= step
        learn(module, (-count).sum())
    with es.connect(cluster.endpoints) as other:
        assert other.table(name).pull([0]).item() == 50


@pytest.mark.parametrize(("aggregate", "staleness"), [("sum", 2), ("apart", 1)])
def test_staleness_that_bsp_cannot_make_deterministic_is_refused(small, name, aggregate, staleness):
    with small.job(name, 1, aggregate=aggregate).worker(0) as worker, pytest.raises(ValueError, match="stale rows"):
        run(small, name, batches(), True, worker=worker, staleness=staleness)


def test_no_batch_is_lost_to_a_break_or_an_error_of_the_loader(small, name):
    def loader():
        yield from torch.arange(8).view(8, 1)
        raise OSError("unreadable")

    module, seen = counter(small, name), []
    piped = est.pipeline(module, loader(), read_ahead=True)
    for last in (4, None):
        with contextlib.nullcontext() if last else pytest.raises(OSError, match="unreadable"):
            for ids in piped:
                learn(module, (-module(ids)).sum())
                seen.append(ids.item())
                if ids.item() == last:
                    break
    assert seen == list(range(8)) and (module.table.pull(range(8)) == 1).all()


def test_a_failed_push_is_raised_by_the_next_lookup(small, name):
    modules, reached = nn.ModuleList([counter(small, name), counter(small, f"{name}.kept")]), []
    with es.connect(small.endpoints) as other:
        for step, ids in enumerate(est.pipeline(modules, torch.arange(8).view(8, 1))):
            if step == 5:
                with pytest.raises(es.EvershardError):
                    modules[1](ids)
            output = modules[step > 4](ids)
            if step == 4:
                # The lookup has not waited for the push of step 3, which must not be the one that fails.
                assert modules[0].table.pull([3]).tolist() == [[1]]
                other.drop_table(name)
            learn(modules, (-output).sum())
            reached.append(step)
    assert reached == list(range(8)) and modules[1].table.pull(range(4, 8)).ravel().tolist() == [0, 1, 1, 1]


class Computed(nn.Module):
    def __init__(self):
        super().__init__()
        self.fields, self.hashed = nn.Embedding(3 * ROWS, DIM), nn.Embedding(7, DIM)

    def forward(self, ids):
        return (self.fields(ids + torch.arange(3) * ROWS).sum(1) * self.hashed((ids[:, 1] + 2) % 7)).square().mean()


def test_shifted_and_wrapped_ids_take_one_round_trip(small, name, calls):
    ours, plain = pair(small, name, Computed)
    train(ours, plain, lambda model, step: model(batch(step)))
    calls.clear()
    ours(batch(99))
    assert calls == ["pull_many"]


@pytest.mark.parametrize("mode", ["sum", "mean"])
@pytest.mark.parametrize("padding", [None, 3])
def test_native_pooling_matches_pytorch(small, name, mode, padding):
    def loss_of(model, step):
        random = torch.Generator().manual_seed(step)
        ids, starts = torch.randint(6, (30,), generator=random), torch.randint(31, (9,), generator=random)
        output = model(ids, torch.cat([starts.new_zeros(1), starts.sort().values]))
        # The gradients of these have strides of 0 and of a whole row.
        return output.sum() if step % 2 else output.T.contiguous().sin().sum()

    train(*pair(small, name, lambda: nn.EmbeddingBag(ROWS, DIM, mode=mode, padding_idx=padding)), loss_of, 10)


def test_timings_and_the_profiler_name_the_parts_of_a_step(small, name):
    est.timings(reset=True)
    start = time.perf_counter()
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        run(small, name, batches(), True)
    totals, names = est.timings(), {event.key for event in profile.key_averages()}
    assert totals["push"]["calls"] == totals["gradients"]["calls"] == STEPS
    assert 0 < sum(total["seconds"] for total in totals.values()) < time.perf_counter() - start
    assert {f"evershard.{part}" for part in totals if part not in ("tick", "wait_for_commit")} <= names
