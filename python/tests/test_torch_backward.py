"""Modules without an Optimizer: one push per backward pass, group context, inputs and warnings."""

import warnings
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch_models import ADAGRAD, DIM, ROWS, adagrad, assert_same

import evershard as es
import evershard.torch as est

IDS = torch.tensor([1, 2, 2, 3])
reentrant = partial(checkpoint, use_reentrant=True)
GRAPHS = {
    "twice": lambda f, x: f(f(x)),
    "checkpoint": lambda f, x: f(checkpoint(f, x, use_reentrant=False)),
    "reentrant first": lambda f, x: f(reentrant(f, x)),
    "reentrant last": lambda f, x: reentrant(f, f(x)),
    "reentrant only": lambda f, x: reentrant(f, x) + reentrant(f, x),
    "input and closure": lambda f, x: reentrant(lambda y: f(y) * x, 2 * x) + reentrant(f, x),
    "nested": lambda f, x: reentrant(lambda y: reentrant(f, reentrant(f, y)), f(x)),
}


@pytest.mark.filterwarnings("ignore:None of the inputs")
@pytest.mark.parametrize("graph", GRAPHS)
def test_a_backward_pass_is_one_push(small, name, calls, graph):
    ours = est.Embedding(ROWS, DIM, table=small.create_table(name, DIM, ADAGRAD, es.Constant(0.5)))
    plain = nn.Embedding.from_pretrained(torch.full((ROWS, DIM), 0.5), freeze=False)
    for module in (ours, plain):
        GRAPHS[graph](lambda x, m=module: m(IDS) * x, torch.ones(DIM, requires_grad=True)).sum().backward()
    adagrad(plain).step()
    assert calls.count("push_many") == 1
    assert_same(ours, plain)


@pytest.mark.parametrize("wrap", [reentrant, lambda f, x: f(x)])
def test_a_failed_pass_pushes_nothing_then_or_later(sgd, wrap):
    module, x = est.Embedding(table=sgd), torch.ones(4, requires_grad=True).clone()
    failing = torch.ones(4, requires_grad=True).clone()
    failing.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        (wrap(lambda x: module([1]) * x, x) + failing).sum().backward()
    (module([2]) * x).sum().backward()
    assert sgd.pull([1, 2])[:, 0].tolist() == [0, -1]


def test_members_share_the_groups_step_and_accumulation(cluster, sgd, name):
    member, layer = est.Embedding(table=sgd), nn.Linear(1, 1, bias=False)
    nn.init.zeros_(layer.weight)
    dense = est.DenseParameters(layer, cluster, name, optimizer=es.SGD(lr=1.0))
    group = est.EmbeddingGroup({"a": member}, dense)

    def backward():
        dense.pull()
        (member([1]).sum() + layer.weight.sum()).backward()
        return sgd.pull([1])[0, 0], dense.state_dict()["weight"].item()

    for _ in range(2):
        group.worker = cluster.job(name, 1).worker(0)
        assert backward() == (0, 0)
    group.worker.tick()
    group.worker.leave()
    with group.accumulate():
        assert backward() == (-1, -1)
    assert backward() == (-3, -3)


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_backward_trains_only_its_inputs(small, name, has_optimizer):
    tables = est.convert(nn.ModuleDict({key: nn.Embedding(ROWS, DIM) for key in "ab"}), small, es.SGD(), name=name)
    layer = nn.Linear(DIM, 1)
    dense = est.DenseParameters(layer, small, name, optimizer=es.SGD())
    group = est.EmbeddingGroup(dict(tables.items()), dense)
    optimizer = est.Optimizer(group) if has_optimizer else None

    def weights():
        return {**dense.state_dict(), **{key: table.weight.detach().clone() for key, table in tables.items()}}

    for chosen in ("a", "weight", "output"):
        rows, before = group({"a": IDS, "b": IDS}), weights()
        inputs = {"a": tables["a"].weight, "weight": layer.weight, "output": rows["b"]}
        layer(rows["a"] + rows["b"]).sum().backward(inputs=[inputs[chosen]])
        if optimizer:
            optimizer.step()
            optimizer.zero_grad()
        assert {key for key, now in weights().items() if not torch.equal(now, before[key])} == {chosen} - {"output"}


def test_freezing_reaches_tables_and_dense_parameters(cluster, sgd, name):
    model = nn.Sequential(est.Embedding(table=sgd), nn.Linear(4, 1))
    dense = est.DenseParameters(model, cluster, name, optimizer=es.SGD())
    assert list(model.parameters()) == []
    for trains in (False, True):
        model.requires_grad_(trains)
        dense.pull()
        assert model[0](IDS).requires_grad == model[1].weight.requires_grad == trains
    group = est.EmbeddingGroup({"frozen": model[0].requires_grad_(False)}, dense)
    model[1](group({"frozen": IDS})["frozen"]).sum().backward()
    assert sgd.size() == 0


@pytest.mark.parametrize("rest", [(), (None,), (torch.arange(4.0),)])
def test_a_bags_arguments_survive_a_dataloader(sgd, rest):
    weight, arguments = torch.randn(ROWS, DIM), (IDS, torch.arange(4), *rest)
    sgd.assign(np.arange(ROWS), weight)
    group = est.EmbeddingGroup({"a": est.EmbeddingBag(ROWS, mode="sum", table=sgd)})
    loaded = next(iter(torch.utils.data.DataLoader([{"a": arguments}], batch_size=None)))
    for model in (group, est.materialize(group)):
        torch.testing.assert_close(
            model(loaded)["a"], nn.EmbeddingBag.from_pretrained(weight, mode="sum")(*arguments)
        )


@pytest.mark.parametrize(
    "misuse",
    [
        lambda make: make(padding_idx=ROWS),
        lambda make: make(padding_idx=-ROWS - 1),
        lambda make: make()(IDS, torch.tensor([[0, 2]])),
        lambda make: make()(IDS, torch.tensor([1, 2])),
        lambda make: make()(IDS, torch.tensor([0, 5])),
        lambda make: make()(IDS.view(1, 4), None, torch.ones(4, 1)),
        lambda make: make()([IDS, torch.arange(4)]),
    ],
)
def test_what_pytorch_refuses_is_refused(sgd, misuse):
    with pytest.raises((AssertionError, AttributeError, RuntimeError, ValueError)):
        misuse(partial(nn.EmbeddingBag, ROWS, DIM, mode="sum"))
    with pytest.raises((TypeError, ValueError)):
        misuse(partial(est.EmbeddingBag, ROWS, DIM, mode="sum", table=sgd))


@pytest.mark.parametrize(
    ("optimizer", "initializer", "tables", "remedy"),
    [
        (es.SGD(), None, "aab", "initializer="),
        (es.SGD(), es.Normal(seed=77), "abc", "seed="),
        (es.SGD(schedule=es.WarmUp(5)), es.Zeros(), "aa", "cluster.job()"),
    ],
)
def test_traps_warn_once(small, name, optimizer, initializer, tables, remedy):
    with es.connect(small.endpoints) as client, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        for table in tables:
            est.Embedding(table=client.create_table(name + table, DIM, optimizer, initializer))(
                IDS
            ).sum().backward()
    assert [remedy in str(w.message) for w in caught if issubclass(w.category, UserWarning)] == [True]
