"""What scripts write for PyTorch's optimizers works with the tables' rules and groups too."""

import dataclasses
import pickle

import pytest
import torch
from torch import nn
from torch_models import adagrad, assert_same, batch, learn, pair

import evershard as es
import evershard.torch as est


@pytest.mark.parametrize("rule", [es.Adam, es.AdamW, es.SparseAdam])
def test_betas_set_both_fields(rule):
    given = rule(0.1, betas=(0.8, 0.95))
    assert repr(given) == repr(rule(0.1, 0.8, 0.95)) and pickle.loads(pickle.dumps(given)) == given
    assert dataclasses.replace(given, beta1=0.5) == rule(0.1, betas=[0.5, 0.95])
    with pytest.raises(TypeError, match="either betas="):
        rule(beta2=0.9, betas=(0.8, 0.95))
    with pytest.raises(es.InvalidArgument, match="two numbers"):
        rule(betas=0.9)


@pytest.mark.parametrize("read", [lambda one: one["initial_lr"], lambda one: one.get("initial_lr", one["lr"])])
def test_a_schedule_reads_the_initial_rate(small, name, read):
    ours, plain = pair(small, name)
    for model in (ours, plain):
        optimizer = adagrad(model)
        for group in optimizer.param_groups:
            group["initial_lr"] = group["lr"]
        if model is ours:
            optimizer = est.Optimizer(model, local=optimizer)
        for step in range(4):
            for group in optimizer.param_groups:
                group["lr"] = read(group) / (2 + step)
            model(batch(step)).backward()
            optimizer.step()
            optimizer.zero_grad()
            optimizer.load_state_dict(optimizer.state_dict())
    assert_same(ours, plain)


def test_a_missing_initial_rate_names_the_remedy(small, name):
    model, _ = pair(small, name)
    with pytest.raises(KeyError, match="set it in a loop over"):
        est.Optimizer(model, local=adagrad(model)).table_groups[0]["initial_lr"]


def test_assigned_zeros_count_in_a_step_with_other_gradients(small, name):
    """A script gives its unused parameters zeros, so that their momentum still moves them."""

    def make():
        torch.manual_seed(0)
        return nn.ModuleList([nn.Linear(2, 1), nn.Linear(2, 1)])

    ours = make()
    plain = make()
    est.DenseParameters(ours, small, name, optimizer=es.SGD(lr=0.1, momentum=0.9)).initialize()
    optimizer = est.Optimizer(ours)
    for model, own in ((ours, optimizer), (plain, torch.optim.SGD(plain.parameters(), lr=0.1, momentum=0.9))):
        for step in range(4):
            model[step % 2](torch.ones(2)).sum().backward()
            for parameter in model.parameters():
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
            own.step()
            own.zero_grad(set_to_none=True)
    assert_same(ours, plain)
    # torch.distributed.checkpoint creates optimizer state with a step of only zeros.
    for parameter in ours.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    assert_same(ours, plain)


def test_a_restart_keeps_dense_weights_that_were_trained_to_zero(small, name):
    def start():
        torch.manual_seed(0)
        model = nn.Linear(2, 1)
        est.DenseParameters(model, small, name, optimizer=es.FTRL(l1=100.0))
        return model

    model = start()
    learn(model, model(torch.ones(2)).sum())
    assert not model(torch.ones(2)).any()
    assert not start()(torch.ones(2)).any()
