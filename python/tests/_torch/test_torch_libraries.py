"""Habits of public model libraries: whole tables, kept activations, and optimizers that edit or are rebuilt."""

import gc
import types
import warnings

import pytest
import torch
from torch import nn
from torch_models import DIM, ROWS, Net, adagrad, assert_same, batch, learn, pair

import evershard as es
import evershard.torch as est
from evershard._torch.tables import whole_tables


def rows_pulled(cluster, action):
    before = cluster.stats()["rows_pulled"]
    action()
    return cluster.stats()["rows_pulled"] - before


def test_a_whole_table_is_pulled_once_between_writes_of_any_client(small, name):
    module, _ = pair(small, name, lambda: nn.Embedding(ROWS, DIM))
    weight = module.weight
    assert rows_pulled(small, lambda: (weight.T @ weight).sum() + weight.norm() + weight[1:].sum()) == ROWS
    weight.detach().clone().zero_()
    with es.connect(small.endpoints) as other:
        table = other.table(module.table.name)
        table.assign([3], torch.ones(1, DIM))
        assert rows_pulled(small, weight.sum) == 1
        changes = [lambda: table.push([4], torch.ones(1, DIM)), lambda: table.remove([5]), table.clear]
        for change in (lambda: None, lambda: learn(module, module(batch(0)).sum()), *changes):
            change()
            assert weight.tolist() == table.pull(range(ROWS)).tolist()
            assert weight[2:-1].tolist() == table.pull(range(2, ROWS - 1)).tolist()
        other.drop_table(table.name)
    with pytest.raises(es.UnknownTable):
        weight.sum()


def test_kept_tables_stay_within_the_limit_and_end_with_their_model(small, name):
    model = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in range(3))
    est.convert(model, small, es.SGD(), name=name, max_pull_bytes=2 * 4 * ROWS * DIM)
    assert [rows_pulled(small, model[at].weight.sum) // ROWS for at in (0, 1, 0, 2, 0, 1)] == [1, 1, 0, 1, 0, 1]
    del model
    gc.collect()
    assert not whole_tables._copies


def test_materialize_copies_kept_activations(small, name):
    model, _ = pair(small, name)
    model.scores = scores = model.item(batch(0)).softmax(1)
    model.head.cache = types.SimpleNamespace(losses=[scores, model(batch(0))], weights=model.item.weight[1:3])
    plain = est.materialize(model)
    assert torch.equal(plain.scores, scores) and plain.scores is plain.head.cache.losses[0]
    assert scores.requires_grad and model.scores is scores and not plain.head.cache.losses[1].requires_grad
    torch.testing.assert_close(plain(batch(1)), model(batch(1)))


class Custom(torch.optim.Optimizer):
    def __init__(self, parameters, action, **options):
        super().__init__(parameters, options)
        self.action = action

    def step(self):
        for weight in self.param_groups[0]["params"]:
            self.action(weight)


def halve(weight):
    weight.grad = weight.grad / 2


def steps(model, other):
    is_converted = isinstance(model.user, est.Embedding)
    optimizer = est.Optimizer(model, local=adagrad(model)) if is_converted else adagrad(model)
    for step in range(3):
        model(batch(step)).backward()
        other.step()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("given", ["all", "tables", "later", "before convert", "to an earlier Optimizer"])
@pytest.mark.parametrize("make", [torch.optim.Adam, lambda parameters: Custom(parameters, halve)])
def test_an_optimizer_that_was_given_a_table_raises_before_it_steps(small, name, make, given):
    model = Net() if given == "before convert" else pair(small, name)[0]
    other = make({"tables": model.user, "later": model.head}.get(given, model).parameters())
    if given == "later":
        other.add_param_group({"params": model.user.parameters()})
    elif given == "before convert":
        est.convert(model, small, es.SGD(), name=name)
    elif given == "to an earlier Optimizer":
        est.Optimizer(model, local=other)
    before = est.materialize(model)
    with pytest.raises(RuntimeError, match=f"was given the tables .*{name}.user.*local=optimizer.*only their param"):
        steps(model, other)
    assert_same(model, before)


@pytest.mark.parametrize("given", ["layers", "frozen tables"])
def test_an_optimizer_without_trained_tables_matches_pytorch(small, name, given):
    models = pair(small, name)
    for model in models:
        if given == "frozen tables":
            model.user.requires_grad_(False)
            model.item.requires_grad_(False)
        steps(model, torch.optim.SGD((model.head if given == "layers" else model).parameters(), lr=0.1))
    assert_same(*models)


def test_an_optimizer_inside_the_local_one_may_be_given_the_tables(small, name):
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, inner):
            super().__init__(inner.param_groups, {})
            self.inner = inner

        def step(self):
            self.inner.step()

    ours, plain = pair(small, name)
    for model, optimizer in ((ours, est.Optimizer(ours, local=Wrapper(adagrad(ours)))), (plain, adagrad(plain))):
        model(batch(0)).backward()
        optimizer.step()
    assert_same(ours, plain)


def test_an_editor_that_is_given_the_tables_back_matches_pytorch(small, name):
    ours, plain = pair(small, name)
    editor = Custom(ours.parameters(), halve)
    editor.param_groups[0]["params"] += [ours.user.weight, ours.item.weight]
    with warnings.catch_warnings():
        warnings.simplefilter("error", es.OptimizerWarning)
        steps(ours, editor)
    steps(plain, Custom(plain.parameters(), halve))
    assert_same(ours, plain)


def test_a_wrapper_without_hooks_still_drops_the_tables(small, name):
    class Wrapper(torch.optim.Optimizer):
        def __init__(self):
            self.defaults, self.state, self.param_groups = {}, {}, []

    wrapper = Wrapper()
    wrapper.add_param_group({"params": pair(small, name)[0].parameters()})
    assert len(wrapper.param_groups[0]["params"]) == 2


def rebuilt(optimizer, model):
    options = {key: value for key, value in optimizer.state_dict()["param_groups"][0].items() if key != "params"}
    return type(optimizer)(params=model.parameters(), **options)


@pytest.mark.filterwarnings("error::evershard.OptimizerWarning")
def test_a_rebuilt_optimizer_keeps_its_options_and_matches_pytorch(small, name):
    ours, plain = pair(small, name)
    for model, given in ((ours, est.Optimizer(ours, local=adagrad(ours))), (plain, adagrad(plain))):
        for group in given.param_groups:
            group["lr"] = 0.3
        optimizer = rebuilt(given, model)
        for step in range(3):
            model(batch(step)).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert_same(ours, plain)


def test_an_optimizer_that_cannot_be_rebuilt_says_what_to_do(small, name):
    model, _ = pair(small, name)
    with pytest.raises(TypeError, match=r"Optimizer\(model, local=optimizer\).*do not belong"):
        est.Optimizer(model.parameters(), lr=0.1)
    with pytest.raises(TypeError, match="give it a local= optimizer"):
        rebuilt(est.Optimizer(model), model)
    optimizer = est.Optimizer(model, local=torch.optim.AdamW(model.parameters()))
    with pytest.raises(TypeError, match=r"\['lr'\] differ"):
        est.Optimizer(model.parameters(), lr=7)
    assert rebuilt(optimizer, model).param_groups[1]["weight_decay"] == 0.01
