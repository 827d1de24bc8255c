"""The work that a pipeline does in the background changes nothing that a program can observe."""

import contextlib
import itertools
import threading
import time

import pytest
import torch
from test_torch_pipeline import batches, counter
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch_models import ADAGRAD, DIM, ROWS

import evershard as es
import evershard.torch as est
from evershard._torch.grad import exchange
from evershard._torch.pull import ahead


class Fields(nn.Module):
    """The gradients of `shared` have a sum whose bits depend on its order."""

    def __init__(self):
        super().__init__()
        self.shared, self.other = nn.Embedding(ROWS, DIM, padding_idx=3), nn.Embedding(ROWS, DIM)
        self.unused = nn.Embedding(ROWS, DIM)

    def forward(self, ids):
        shared = [self.shared(ids[:, at]) * 3**at for at in range(3)]
        return torch.cat([*shared, self.other(ids).sum(1)], 1), self.unused(ids[:, 0])


def fields(cluster, name):
    torch.manual_seed(0)
    return est.convert(Fields(), cluster, ADAGRAD, name=name)


@pytest.fixture
def threads(monkeypatch):
    """Delays the background work, and records the threads that do each kind of it."""
    seen = {}

    def watch(module, function):
        original = getattr(module, function)

        def delayed(lookups):
            if lookups:
                seen.setdefault(function, []).append(threading.current_thread().name)
                time.sleep(0.02 * (threading.current_thread() is not threading.main_thread()))
            return original(lookups)

        monkeypatch.setattr(module, function, delayed)

    watch(exchange, "sum_gradients")
    watch(ahead, "find_distinct")
    return seen


def plain(model, optimizer, ids):
    model(ids)[0].sin().sum().backward()


def clipped(model, optimizer, ids):
    plain(model, optimizer, ids)
    return nn.utils.clip_grad_norm_(model.parameters(), 0.1).item()


def accumulated(model, optimizer, ids):
    output, unused = model(ids)
    output.sin().sum().backward()
    unused.mul_(2).cos().sum().backward()
    plain(model, optimizer, ids.flip(0))


def hooked(model, optimizer, ids):
    output, unused = model(ids)
    unused.register_hook(lambda grad: pytest.fail("the hook of an unused output ran"))
    with model.other.weight.register_hook(lambda grad: 2 * grad):
        output.sin().sum().backward()
    unused.detach_()
    return model.unused.weight.grad is None


def differentiated(model, optimizer, ids):
    loss = model(ids)[0].sin().sum()
    (grad,) = torch.autograd.grad(loss, model.other.weight, retain_graph=True)
    loss.backward(inputs=[model.shared.weight])
    return grad.tolist(), model.other.weight.grad is None


def recomputed(model, optimizer, ids):
    for is_reentrant in (False, True):
        scale = torch.ones(1, requires_grad=True)
        checkpoint(lambda one: model(ids)[0] * one, scale, use_reentrant=is_reentrant).sin().sum().backward()


def overwritten(model, optimizer, ids):
    output = model(ids)[1]
    output.backward(grad := output.detach().sin())
    grad.zero_()


@pytest.mark.parametrize("step", [plain, clipped, accumulated, hooked, differentiated, recomputed, overwritten])
def test_an_exact_pipeline_has_the_bits_of_the_plain_loop(small, name, threads, step):
    results = []
    for is_piped in (False, True):
        model, seen = fields(small, f"{name}.{is_piped}"), []
        optimizer, loader = est.Optimizer(model), [ids % 5 for ids in batches()[:5]]
        for ids in est.pipeline(model, loader) if is_piped else loader:
            seen.append(step(model, optimizer, ids))
            optimizer.step()
            optimizer.zero_grad()
        results.append((seen, [one.tolist() for one in est.materialize(model).parameters()]))
    assert results[0] == results[1]


def test_the_training_thread_only_hands_tensors_over(small, name, threads):
    model = fields(small, name)
    optimizer = est.Optimizer(model)
    for step, ids in enumerate(est.pipeline(model, batches()[:5], staleness=1)):
        if step == 2:
            threads.clear()
        output, unused = model(ids)
        nodes, rest = set(), [output.grad_fn, unused.grad_fn]
        while rest:
            nodes.add(node := rest.pop())
            rest += [following for following, _ in node.next_functions if following is not None]
        assert not step or sum("Track" in node.name() for node in nodes) == 1
        output.sin().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert set(threads["find_distinct"]) == {"evershard-reader"}
    if hasattr(torch._C, "_storage_Use_Count"):
        assert set(threads["sum_gradients"]) == {"evershard-writer"}


@pytest.mark.parametrize("in_job", [False, True])
@pytest.mark.parametrize("is_clipped", [False, True])
def test_a_gradient_may_change_while_it_is_being_pushed(small, name, monkeypatch, in_job, is_clipped):
    module, groups = counter(small, name), es.Cluster._groups
    monkeypatch.setattr(es.Cluster, "_groups", lambda *args, **kwargs: time.sleep(0.02) or groups(*args, **kwargs))
    with small.job(name, 1).worker(0) as worker:
        optimizer = est.Optimizer(module, worker if in_job else None)
        for step, ids in enumerate(est.pipeline(module, [torch.tensor([0])] * 6, staleness=1)):
            (-module(ids)).sum().backward()
            if is_clipped:
                nn.utils.clip_grad_value_(module.parameters(), 5)
            optimizer.step()
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            if in_job:
                worker.tick()
    assert module.table.pull([0]).item() == 6


@pytest.mark.parametrize("in_job", [False, True])
def test_a_stale_loop_can_skip_a_gradient_that_is_not_finite(small, name, in_job):
    module = counter(small, name)
    with small.job(name, 1).worker(0) as worker:
        optimizer = est.Optimizer(module, worker if in_job else None)
        for step, ids in enumerate(est.pipeline(module, [torch.tensor([0])] * 6, staleness=1)):
            (module(ids) * (torch.nan if step == 3 else -1)).sum().backward()
            with pytest.raises(es.NonFiniteGradient) if step == 3 else contextlib.nullcontext():
                optimizer.step()
            optimizer.zero_grad()
            if in_job:
                worker.tick()
    assert module.table.pull([0]).item() == 5


def fail_push(monkeypatch, number):
    """Makes one push fail before it is sent, a little later than it was asked for."""
    calls, groups = itertools.count(), es.Cluster._groups

    def failing(*args, **kwargs):
        if next(calls) == number:
            time.sleep(0.05)
            raise MemoryError
        return groups(*args, **kwargs)

    monkeypatch.setattr(es.Cluster, "_groups", failing)


def test_the_error_of_a_background_push_is_raised_once(small, name, monkeypatch):
    module = counter(small, name)
    optimizer = est.Optimizer(module)
    fail_push(monkeypatch, 2)
    for step, ids in enumerate(est.pipeline(module, [torch.tensor([0])] * 6, staleness=1)):
        if step == 3:
            with pytest.raises(MemoryError):
                module.table.size()
        (-module(ids)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert module.table.pull([0]).item() == 5
    for thread in threading.enumerate():
        if thread.name in ("evershard-reader", "evershard-writer"):
            thread.join(60)
            assert not thread.is_alive()


class Interrupted(Fields):
    """Runs `change` after its call has prepared the lookups."""

    def forward(self, ids, change):
        with change(self, ids) or contextlib.nullcontext():
            other = self.other(ids[:, 1])
        return other, self.shared(ids[:, 0])


def add_one(ids):
    """Changes the last sample, and leaves the tensor's version as it is."""
    ids.numpy()[-1] += 1


CHANGES = {
    "ids": lambda model, ids: add_one(ids),
    "no_grad": lambda model, ids: torch.no_grad(),
    "frozen": lambda model, ids: model.other.requires_grad_(False) and None,
    "dtype": lambda model, ids: model.other.double() and None,
    "max_norm": lambda model, ids: setattr(model.other, "max_norm", 0.5),
    "num_embeddings": lambda model, ids: setattr(model.other, "num_embeddings", 1),
    "lr": lambda model, ids: setattr(model.other, "lr", 0.5),
    "weight": lambda model, ids: model.other._parameters.update(weight=None),
    "write": lambda model, ids: model.other.table.assign(ids[:1, 1], torch.ones(1, DIM)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_prepared_lookup_sees_what_changed_during_the_call(small, name, change):
    results = []
    for is_piped in (False, True):
        torch.manual_seed(0)
        model = est.convert(Interrupted(), small, ADAGRAD, name=f"{name}.{is_piped}")
        optimizer, loader = est.Optimizer(model), [ids % 5 for ids in batches()[:4]]
        try:
            for step, ids in enumerate(est.pipeline(model, loader) if is_piped else loader):
                other, shared = model(ids, CHANGES[change] if step == 3 else lambda *_: None)
                (other * shared).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
            rows = model.other.table.pull(range(6))
            results.append((other.tolist(), other.dtype, other.requires_grad, rows.tolist()))
        except (IndexError, RuntimeError, ValueError) as error:
            results.append((step, str(error).replace(f".{is_piped}", "")))
    assert results[0] == results[1]


def test_an_id_out_of_range_raises_only_at_its_lookup(small, name):
    model, reached = est.convert(Interrupted(), small, ADAGRAD, name=name), []
    loader = batches()[:4]
    loader[3][0, 1] = ROWS
    with pytest.raises(IndexError, match=f"out of range for {ROWS}"):
        for ids in est.pipeline(model, loader, staleness=1):
            model(ids, lambda *_: reached.append(1))
    assert len(reached) == 4


def test_a_batch_that_changes_after_its_preview_costs_one_round_trip(small, name, calls):
    model = fields(small, name)
    plain = est.materialize(model)
    for step, ids in enumerate(est.pipeline(model, [ids % 5 for ids in batches()[:4]], staleness=1)):
        if step == 3:
            add_one(ids)
        calls.clear()
        assert torch.equal(model(ids)[1], plain(ids)[1])
    assert calls == ["pull_many"]


def test_tables_of_one_group_keep_their_own_options(small, name):
    model = nn.ModuleList()
    for decay in (0.5, 0.25):
        table = small.create_table(f"{name}.{decay}", 1, es.SGD(lr=1.0, weight_decay=decay))
        table.assign([0], [[1.0]])
        model.append(est.Embedding(table=table))
    optimizer = est.Optimizer(model)
    optimizer.param_groups[0]["weight_decay"] = 0.5
    sum(0 * module([0]).sum() for module in model).backward()
    optimizer.step()
    assert [module.table.pull([0]).item() for module in model] == [0.5, 0.5]
