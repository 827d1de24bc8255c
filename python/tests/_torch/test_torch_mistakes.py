"""Ordinary mistakes either give PyTorch's result, or raise."""

import contextlib
import functools
import gc
import itertools
import types
import warnings

import pytest
import torch
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, Net, adagrad, assert_same, batch, learn, pair

import evershard as es
import evershard.torch as est


@contextlib.contextmanager
def warns_once(text=None):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        yield
    said = [str(warning.message) for warning in caught if issubclass(warning.category, UserWarning)]
    assert [text in message for message in said] == [True] if text else not said, said


@pytest.fixture
def client(small):
    """A connection that has not warned yet."""
    with es.connect(small.endpoints) as cluster:
        yield cluster


def test_existing_tables_are_resumed_replaced_or_refused(client, name):
    def convert(value, rule=ADAGRAD, **options):
        gc.collect()
        module = nn.Embedding.from_pretrained(torch.full((ROWS, DIM), value), freeze=False)
        return est.convert(module, client, rule, name=name, **options).weight.unique().tolist()

    with warns_once():
        assert convert(1.0, if_exists="error") == convert(1.0) == convert(2.0, if_exists="resume") == [1]
    with pytest.raises(es.Conflict, match="other rows than the model's weights: pass if_exists='resume'"):
        convert(2.0)
    with pytest.raises(es.Conflict, match="exist"):
        convert(2.0, if_exists="error")
    with warns_once():
        assert convert(2.0, es.SGD(), if_exists="replace") == [2]
    for rule, mode in ((ADAGRAD, "overwrite"), (None, "replace")):
        with pytest.raises(ValueError, match="if_exists"):
            convert(3.0, rule, if_exists=mode)


@pytest.mark.parametrize(
    "change", [{"optimizer": es.Adagrad(lr=0.5)}, {"name": "other"}, {"exclude": ["user"]}, {"if_exists": "replace"}]
)
def test_converting_again_refuses_other_settings(client, name, change):
    ours, plain = pair(client, name)
    with warns_once():
        est.convert(ours, client, ADAGRAD, name=name)
    with pytest.raises(es.Conflict, match="already converted"):
        est.convert(ours, client, **{"optimizer": ADAGRAD, "name": name, **change})
    assert_same(ours, plain)


def test_a_second_convert_applies_to_what_is_still_local(client, name):
    model, ids = nn.ModuleDict({key: nn.Embedding(ROWS, 1) for key in ("user", "item")}), torch.tensor([0])
    for _ in range(2):
        est.convert(model, client, es.SGD(lr=0.02), name=name, exclude=["item"])
        est.convert(model, client, es.Adagrad(lr=0.1), name=f"{name}b", max_pull_bytes=0)
        assert model["user"].weight.clone().shape == (ROWS, 1)
    before = torch.cat([module(ids) for module in model.values()])
    learn(model, (3 * before).sum())
    moved = before - torch.cat([module(ids) for module in model.values()])
    torch.testing.assert_close(moved.flatten(), torch.tensor([0.06, 0.1]))
    assert [module.table.name for module in model.values()] == [f"{name}.user", f"{name}b.item"]
    with pytest.raises(es.TooLarge):
        model["item"].weight.clone()
    with pytest.raises(es.Conflict, match="already converted"):
        est.convert(model, client, es.SGD(lr=0.5), name=name, exclude=["item"])


@pytest.mark.parametrize("devices", list(itertools.product(("cpu", "meta"), repeat=2)))
def test_a_conflict_names_only_what_the_user_changed(client, name, devices):
    est.convert(nn.Embedding(ROWS, DIM, device=devices[0]), client, es.SGD(lr=0.1), name=name)
    with pytest.raises(es.Conflict, match=r"optimizer is .*0\.01") as caught:
        est.convert(nn.Embedding(ROWS, DIM, device=devices[1]), client, es.SGD(lr=0.01), name=name)
    assert "initializer" not in str(caught.value)
    if devices[0] == "meta":
        with pytest.raises(es.Conflict, match="seed="):
            est.convert(nn.Embedding(ROWS, DIM, device=devices[1]), client, es.SGD(lr=0.1), name=name, seed=1)


def test_reset_parameters_reaches_the_table(client, name):
    ours, plain = pair(client, name)
    for model in (ours, plain):
        torch.manual_seed(5)
        model.user.reset_parameters()
    assert_same(ours, plain)


class Indirect(Net):
    def forward(self, ids):
        return (self.user(ids) @ self.head.weight.T + self.head.bias).square().mean()


@pytest.mark.parametrize("make", [Net, Indirect])
def test_dense_parameters_need_no_pull(client, name, make):
    ours, plain = pair(client, name, make)
    est.DenseParameters(ours, client, name, optimizer=ADAGRAD)
    losses = []
    for model, optimizer in ((ours, est.Optimizer(ours)), (plain, adagrad(plain))):
        for step in range(4):
            model(batch(step)).backward()
            optimizer.step()
            optimizer.zero_grad()
            with torch.no_grad():
                losses.append(model(batch(9)))
    torch.testing.assert_close(losses[:4], losses[4:])
    assert_same(ours, plain)


def test_a_lost_write_to_a_dense_layer_raises(client, name):
    layer = nn.Linear(2, 1)
    dense = est.DenseParameters(layer, client, name, optimizer=ADAGRAD)
    nn.init.ones_(layer.weight)
    dense.pull()
    assert layer.weight.tolist() == [[1, 1]]
    nn.init.zeros_(layer.weight)
    with pytest.raises(RuntimeError, match="load_state_dict"):
        dense.pull()
    dense.load_state_dict({"weight": torch.zeros(1, 2), "bias": torch.zeros(1)})
    assert not layer.weight.any()


def test_materialize_is_independent_of_a_wrapped_forward(client, name):
    ours, plain = pair(client, name)
    function = ours.forward.__func__
    ours.forward = types.MethodType(functools.wraps(function)(lambda *args: 2 * function(*args)), ours)
    copied = est.materialize(ours)
    learn(ours, ours(batch(0)))
    torch.testing.assert_close(copied(batch(0)), 2 * plain(batch(0)))
    bound = ours.forward
    ours.forward = lambda ids: bound(ids)
    with pytest.raises(ValueError, match="unwrap"):
        est.materialize(ours)


def test_data_parallel_is_refused(client, name):
    with pytest.raises(RuntimeError, match="DistributedDataParallel"):
        pair(client, name)[0].user._replicate_for_data_parallel()
