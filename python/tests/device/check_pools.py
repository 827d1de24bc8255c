"""A run whose rows are on the accelerator: where a row is, and when it moves, never changes a bit of the result."""

import collections
import copy
import threading

import numpy as np
import pytest
import resident_programs as programs
import torch
from check_resident import learn, long_spans, open_run  # noqa: F401
from check_steps import Clicks, batches, counted, weights_of
from on_device import DEVICE, traffic
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS

import evershard as es
import evershard.torch as est
from evershard._step.spans import Spans
from evershard._torch.device import blocks, pools
from evershard._torch.pull import ahead

pytestmark = pytest.mark.filterwarnings("ignore::evershard.errors.OptimizerWarning")


def leave_free(monkeypatch, size):
    monkeypatch.setattr(pools.Pools, "_free_bytes", lambda _: size() if callable(size) else size)
    monkeypatch.setattr(pools, "_RESIZE_SECONDS", 0)
    monkeypatch.setattr(pools, "PIECE_BYTES", 500)


@pytest.mark.parametrize("number", [2, 3, 4])
def test_the_bits_do_not_depend_on_memory_or_commits(small, name, number, monkeypatch):
    options = {"place": DEVICE, "resident": True, "fresh": True}
    expected = programs.train(small, name, number, **options)
    sizes = iter([40_000, 40_000, 1 << 30, 0, 9000] * 1000)
    leave_free(monkeypatch, lambda: next(sizes))
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: steps >= 3)
    assert programs.train(small, name, number, cache_bytes=5000, **options) == expected


@pytest.fixture
def calls(monkeypatch):
    """Has even small batches planned ahead. Counts the directory's calls by name, and by whether the loop made them."""
    counts = collections.Counter()

    def counted_call(name, function):
        def call(*args):
            counts[name, threading.current_thread() is threading.main_thread()] += 1
            return function(*args)

        return call

    class Directory:
        def __init__(self, rows, make=pools.DeviceDirectory):
            self.own = make(rows)

        def __getattr__(self, name):
            return counted_call(name, getattr(self.own, name))

    monkeypatch.setattr(ahead, "AHEAD_FLOATS_MIN", 0)
    monkeypatch.setattr(pools, "DeviceDirectory", Directory)
    monkeypatch.setattr(blocks, "plan_sums", counted_call("plan_sums", blocks.plan_sums))
    return counts


@pytest.mark.parametrize(("number", "cache_bytes"), [(0, 12_000), (0, 99_000), (2, 99_000), (4, 99_000), (8, 20_000)])
def test_the_bits_do_not_depend_on_what_other_threads_plan(small, name, number, cache_bytes, calls, monkeypatch):
    options = {"place": DEVICE, "resident": True, "fresh": True}
    with monkeypatch.context() as patch:
        patch.setattr(pools.Pools, "_is_valid", lambda *_: False)
        patch.setattr(pools.Pools, "locate_ahead", lambda *_: None)
        expected = programs.train(small, name, number, **options)
    leave_free(monkeypatch, 40_000)
    monkeypatch.setattr(Spans, "is_due", lambda spans, steps: steps >= 3)
    assert programs.train(small, name, number, cache_bytes=cache_bytes, **options) == expected
    assert calls["locate_ahead", False]


@pytest.mark.usefixtures("long_spans")
def test_other_threads_locate_and_plan_a_step_with_predicted_ids(small, name, calls):
    with est.Run(small, name, Clicks(3), ADAGRAD, local=torch.optim.Adam, device=DEVICE, harmless=["*"]) as run:
        for ids in run.batches(batches(3) + batches(3, 1)):
            if run.step == 5:
                calls.clear()
            learn(run, ids)
    assert [calls[call, True] for call in ("locate", "plan_sums", "plan_updates", "begin_updates")] == [0, 0, 0, 5]


@pytest.mark.usefixtures("long_spans", "calls")
def test_rows_that_leave_the_device_after_they_were_located_come_again(small, name):
    def train(title, evicts):
        model = Clicks(3)
        with est.Run(small, title, model, ADAGRAD, local=torch.optim.Adam, device=DEVICE, harmless=["*"]) as run:
            for ids in run.batches(batches(3) + batches(3, 1)):
                if evicts and run.step > 3:
                    ahead.state.engines[-1].current.task.result(30)
                    resident = es.job.step_of(run.optimizer.worker).resident
                    resident.commit("a test")
                    resident.rows.resize(0)
                    resident.rows.resize(1 << 20)
                    # These take the free places.
                    others = [(table, np.arange(ROWS, dtype=np.uint64), None) for table in resident.tables.values()]
                    resident.accelerator.gather(others, torch.float32)
                learn(run, ids)
        return weights_of(model)

    assert torch.equal(train(name, True), train(f"{name}-plain", False))


@pytest.mark.usefixtures("long_spans")
def test_the_pools_stay_within_their_share_of_the_free_memory(small, name, monkeypatch):
    leave_free(monkeypatch, 1 << 20)
    model = nn.Embedding(1 << 20, 16, device="meta")
    with est.Run(small, name, model, es.Adam(), device=DEVICE, resident=True) as run:
        sizes = []
        for ids in run.batches(torch.arange(40 * 200).view(40, 200)):
            run.model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            sizes.append(es.job.step_of(run.optimizer.worker).resident.accelerator._bytes())
    # The rows take 1.5 MB.
    assert 1 << 17 < max(sizes) <= (1 << 20) / 3
    assert model.table.size() == 8000


def train_with(cluster, name, device, change, scales=False):
    """`change` gets the model before each step. Returns the weights, and the tensors that `change` has returned."""
    model, seen = Clicks(3), []
    scaler = torch.amp.GradScaler(torch.device(device).type, 8.0, enabled=scales)
    with est.Run(cluster, name, model, ADAGRAD, local=torch.optim.Adam, device=device, harmless=["*"]) as run:
        for ids in run.batches(batches(3)):
            loss = run.model(ids)
            if scales and run.step == 1 and not seen[1:]:
                loss = loss + 1e38 * model.tables[-1](torch.tensor([1])).sum()
            scaler.scale(loss).backward()
            scaler.unscale_(run.optimizer)
            seen.append(change(model, ids))
            scaler.step(run.optimizer)
            scaler.update()
            run.optimizer.zero_grad(set_to_none=run.step % 2 == 0)
    return weights_of(model), [one.detach().cpu() for one in seen if isinstance(one, torch.Tensor)]


CHANGES = {
    "clip": lambda model, _: nn.utils.clip_grad_norm_(model.parameters(), 0.05),
    "clip slowly": lambda model, _: nn.utils.clip_grad_norm_(model.parameters(), 0.05, "inf", foreach=False),
    "clip one": lambda model, _: nn.utils.clip_grad_norm_(model.tables[1].parameters(), 0.01),
    "clamp": lambda model, _: nn.utils.clip_grad_value_(model.parameters(), 0.01),
    "scale one": lambda model, _: model.tables[1].weight.grad.mul_(3).norm(),
    "drop one": lambda model, _: setattr(model.tables[1].weight, "grad", None),
    "read": lambda model, ids: model.tables[0].weight.grad[ids[:, 0]],
    "mask": lambda model, ids: model.tables[2].weight.grad.__setitem__(ids[:2, 2], 0),
    "accumulate": lambda model, ids: model(ids.flip(1)).backward(),
    "penalty": lambda model, _: model.tables[0].weight.square().mean().backward(),
    "rows": lambda model, ids: model.tables[0].weight[ids[:, 1]],
}


@pytest.mark.parametrize("kind", CHANGES)
def test_a_script_may_read_and_change_the_gradients(small, name, kind):
    ours = train_with(small, name, DEVICE, CHANGES[kind])
    torch.testing.assert_close(ours, train_with(small, f"{name}-cpu", "cpu", CHANGES[kind]), rtol=1e-4, atol=1e-5)


def test_a_scaler_skips_the_step_with_an_infinite_row(small, name):
    ours = train_with(small, name, DEVICE, CHANGES["clip"], scales=True)
    expected = train_with(small, f"{name}-cpu", "cpu", CHANGES["clip"], scales=True)
    torch.testing.assert_close(ours, expected, rtol=1e-4, atol=1e-5, equal_nan=True)
    assert ours[0].isfinite().all()
    assert not ours[1][1].isfinite()


def test_a_step_with_an_infinite_row_changes_nothing(small, name):
    model = Clicks(2)
    with est.Run(small, name, model, ADAGRAD, local=torch.optim.Adam, device=DEVICE) as run:
        for ids in run.batches(batches(2)[:3]):
            before = weights_of(model)
            (run.model(ids) + torch.inf * model.tables[1](torch.tensor([1])).sum()).backward()
            with pytest.raises(es.errors.InvalidArgument, match="finite"):
                run.optimizer.step()
            run.optimizer.zero_grad()
            torch.testing.assert_close(weights_of(model), before, rtol=0, atol=0)
            learn(run, ids)


@counted
def test_a_step_between_commits_moves_no_row_and_costs_the_same_for_any_number_of_tables(small, name):
    from counting import WARM_UP, count_step

    def count(tables, dim):
        batch = list(torch.arange(tables * 8).view(tables, 8) % 50)
        return count_step(small, f"{name}-{tables}-{dim}", [50] * tables, dim, [batch] * (WARM_UP + 3))

    few, wide, many = count(3, 16), count(3, 256), count(35, 16)
    assert (few.bytes_to_host, few.waits) == (many.bytes_to_host, many.waits) == (4, 1)
    assert (wide.bytes_to_host, wide.waits) == (4, 1)
    assert wide.bytes_to_device <= few.bytes_to_device
    assert (many.kernels, many.operators) == (few.kernels, few.operators)


def test_the_lookups_of_one_call_are_separate_tensors(small, name):
    class Changing(Clicks):
        def forward(self, ids):
            first, second = (table(ids[:, at]) for at, table in enumerate(self.tables))
            product = second * second
            return (first.relu_() * product).sum() + self.tables[0](ids[:, 0]).view(-1, DIM).mul_(2).sum()

    def train(title, device):
        model = Changing(2)
        with est.Run(small, title, model, ADAGRAD, local=torch.optim.Adam, device=device) as run:
            for ids in run.batches(batches(2)):
                learn(run, ids)
        return weights_of(model)

    torch.testing.assert_close(train(name, DEVICE), train(f"{name}-cpu", "cpu"))


@counted
@pytest.mark.usefixtures("long_spans")
@pytest.mark.parametrize(("scales", "waits"), [(False, 1), (True, 2)])
def test_clipping_adds_no_wait(small, name, scales, waits):
    totals = []
    train_with(small, name, DEVICE, lambda *both: [CHANGES["clip"](*both), totals.append(copy.copy(traffic))], scales)
    assert (totals[-1] - totals[-2])["waits"] == waits
