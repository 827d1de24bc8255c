"""A backward pass only collects gradients, and needs an Optimizer. Also the modules' inputs and warnings."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch_models import ADAGRAD, DIM, ROWS, adagrad, assert_same, learn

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
def test_a_step_is_one_push_of_the_whole_pass(small, name, calls, graph):
    ours = est.Embedding(ROWS, DIM, table=small.create_table(name, DIM, ADAGRAD, es.Constant(0.5)))
    plain = nn.Embedding.from_pretrained(torch.full((ROWS, DIM), 0.5), freeze=False)
    optimizer = est.Optimizer(ours)
    for module in (ours, plain):
        GRAPHS[graph](lambda x, m=module: m(IDS) * x, torch.ones(DIM, requires_grad=True)).sum().backward()
    assert "push_many" not in calls
    optimizer.step()
    adagrad(plain).step()
    assert calls.count("push_many") == 1
    assert_same(ours, plain)


@pytest.mark.parametrize("wrap", [reentrant, lambda f, x: f(x)])
def test_a_failed_pass_pushes_nothing_then_or_later(sgd, wrap):
    module, x = est.Embedding(table=sgd), torch.ones(4, requires_grad=True).clone()
    est.Optimizer(module)
    failing = torch.ones(4, requires_grad=True).clone()
    failing.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        (wrap(lambda x: module([1]) * x, x) + failing).sum().backward()
    learn(module, (module([2]) * x).sum())
    assert sgd.pull([1, 2])[:, 0].tolist() == [0, -1]


@pytest.mark.parametrize("kind", ["bare", "converted", "reader", "dense", "in a job"])
def test_backward_without_an_optimizer_raises_and_changes_nothing(small, name, kind):
    if kind == "dense":
        model = nn.Linear(4, 1)
        est.DenseParameters(model, small, name, optimizer=ADAGRAD)
    elif kind in ("converted", "reader"):
        model = est.convert(nn.Embedding(ROWS, DIM), small, ADAGRAD, name=name)
    else:
        model = est.Embedding(ROWS, table=small.create_table(name, DIM, ADAGRAD, es.Constant(0.5)))
    if kind == "reader":
        model = est.convert(nn.Embedding(ROWS, DIM), small, name=name)
    inputs = IDS.float() if kind == "dense" else IDS
    before = est.materialize(model)
    with small.job(name, 1).worker(0) as worker:
        model.worker = worker if kind == "in a job" else None
        with pytest.raises(RuntimeError, match=rf"reached \['{name}.*Optimizer\(model, local=your_optimizer\)"):
            model(inputs).sum().backward()
        worker.tick()
    assert_same(model, before)
    factor = torch.ones(1, requires_grad=True)
    model.requires_grad_(False)
    if kind == "dense":
        model._cluster_layers[0].dense.pull()
    (model(inputs) * factor).sum().backward()
    torch.testing.assert_close(factor.grad[0], before(inputs).sum())


def test_a_removed_call_names_its_successor(sgd):
    with pytest.raises(ImportError, match=r"ModuleDict.*Optimizer\(model\)"):
        from evershard.torch import EmbeddingGroup  # noqa: F401
    with pytest.raises(ImportError, match=r"pipeline\(model, batches\)"):
        est.Prefetch(None, [])
    with pytest.raises(RuntimeError, match=r"Optimizer\(model\)"):
        est.Embedding(table=sgd).accumulate()


def test_backward_trains_only_its_inputs(small, name):
    tables = est.convert(nn.ModuleDict({key: nn.Embedding(ROWS, DIM) for key in "ab"}), small, es.SGD(), name=name)
    layer = nn.Linear(DIM, 1)
    dense = est.DenseParameters(layer, small, name, optimizer=es.SGD())
    optimizer = est.Optimizer(nn.ModuleList([tables, layer]))

    def weights():
        return {**dense.state_dict(), **{key: table.weight.detach().clone() for key, table in tables.items()}}

    for chosen in ("a", "weight", "output"):
        dense.pull()
        rows = {key: table(IDS) for key, table in tables.items()}
        before = weights()
        inputs = {"a": tables["a"].weight, "weight": layer.weight, "output": rows["b"]}
        layer(rows["a"] + rows["b"]).sum().backward(inputs=[inputs[chosen]])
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
    model[0].requires_grad_(False)
    learn(model, model(IDS).sum())
    assert sgd.size() == 0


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
    "optimizer, initializer, remedy",
    [(es.SGD(), None, "initializer="), (es.SGD(schedule=es.WarmUp(5)), es.Zeros(), "cluster.job")],
)
def test_a_table_that_would_not_learn_is_refused(small, name, optimizer, initializer, remedy):
    module = est.Embedding(table=small.create_table(name, DIM, optimizer, initializer))
    with pytest.raises(ValueError, match=remedy):
        learn(module, module(IDS).sum())
    assert not module.table.size()
