"""Lookups without gradients, whose outputs are pulled directly."""

import copy
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from torch import nn
from torch_models import DIM, ROWS, pair

import evershard as es
import evershard.torch as est
from evershard._torch.layers import evaluation


class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        self.user, self.item = nn.Embedding(ROWS, DIM), nn.Embedding(ROWS, DIM, padding_idx=1)

    def forward(self, ids, between=lambda: None):
        first = self.user(ids[:, 0]).mul_(2)
        between()
        return first, self.item(ids[:, 1:]), self.user(ids[:, 0])


def ids(seed):
    return torch.randint(ROWS, (40, 4), generator=torch.Generator().manual_seed(seed))


@pytest.fixture
def models(small, name):
    ours, plain = pair(small, name, Towers)
    with torch.no_grad():
        ours(ids(0))
    return ours, plain


def assert_equal(ours, plain):
    torch.testing.assert_close(ours, plain, rtol=0, atol=0)


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_a_call_is_one_pull_and_each_output_is_its_own(models, calls, monkeypatch, mode):
    (ours, plain), used, use = models, [], evaluation.use
    monkeypatch.setattr(evaluation, "use", lambda *arguments: used.append(use(*arguments)) or used[-1])
    calls.clear()
    with mode():
        outputs = ours(ids(1))
        assert_equal(outputs, plain(ids(1)))
    assert calls == ["pull_many"] and list(map(id, used)) == list(map(id, outputs))
    assert not any(output.data_ptr() % 64 for output in outputs)


def test_an_output_is_copied_only_for_a_lookup_that_repeats(small, name, calls):
    class Sometimes(Towers):
        def forward(self, ids, repeats):
            return super().forward(ids) if repeats else (self.user(ids[:, 0]).mul_(2), self.item(ids[:, 1:]))

    ours, plain = pair(small, name, Sometimes)
    with torch.no_grad():
        ours(ids(0), False)
        # PyTorch can resize only the memory that it has allocated.
        assert not any(output.untyped_storage().resizable() for output in ours(ids(1), False))
        for pulls in (2, 1):
            calls.clear()
            assert_equal(ours(ids(pulls), True), plain(ids(pulls), True))
            assert calls == ["pull_many"] * pulls


def test_a_write_during_the_call_is_seen(models):
    ours, plain = models
    with torch.no_grad():
        outputs = ours(ids(1), lambda: ours.user.table.assign(np.arange(ROWS), np.ones((ROWS, DIM))))
        assert_equal(outputs, plain(ids(1), lambda: plain.user.weight.fill_(1)))


def test_gradients_can_be_enabled_during_the_call(models, calls):
    ours, plain = models
    calls.clear()
    with torch.no_grad():
        outputs = ours(ids(1), lambda: torch.set_grad_enabled(True))
    assert [output.requires_grad for output in outputs] == [False, True, True] and calls == ["pull_many"] * 2
    assert_equal(outputs, plain(ids(1)))


def step_all(optimizers, batch):
    for model, optimizer in optimizers.items():
        sum(output.sum() for output in model(batch)).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("overlap", [None, False, True])
def test_a_validation_between_epochs_sees_the_last_step(small, name, monkeypatch, overlap):
    model, used, use = Towers(), [], evaluation.use
    plain = copy.deepcopy(model)
    monkeypatch.setattr(evaluation, "use", lambda *arguments: used.append(use(*arguments)) or used[-1])
    with est.Run(small, name, model, es.SGD(lr=1.0), overlap=overlap, harmless=["*"]) as run:
        optimizers = {model: run.optimizer, plain: torch.optim.SGD(plain.parameters(), lr=1.0)}
        for _ in run.epochs(2):
            for batch in run.batches([ids(1), ids(2)]):
                step_all(optimizers, batch)
            used.clear()
            with torch.no_grad():
                outputs = model(ids(2))
                torch.testing.assert_close(outputs, plain(ids(2)))
            assert list(map(id, used)) == list(map(id, outputs))


def test_another_thread_reads_each_step(small, name):
    """The pipeline of the loop does not serve it."""
    model = Towers()
    plain = copy.deepcopy(model)

    def evaluate():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(torch.no_grad()(model), ids(9)).result(60)

    with est.Run(small, name, model, es.SGD(lr=1.0), overlap=True, harmless=["*"]) as run:
        optimizers = {model: run.optimizer, plain: torch.optim.SGD(plain.parameters(), lr=1.0)}
        for batch in run.batches([ids(seed) for seed in range(6)]):
            torch.testing.assert_close(evaluate(), plain(ids(9)))
            step_all(optimizers, batch)
            torch.testing.assert_close(evaluate(), plain(ids(9)))


@pytest.mark.parametrize("wrong", [-1, ROWS])
def test_an_id_out_of_range_raises(models, wrong):
    batch = ids(1)
    batch[3, 2] = wrong
    with torch.no_grad(), pytest.raises(IndexError):
        models[0](batch)
