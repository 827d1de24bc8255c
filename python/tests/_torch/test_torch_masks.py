"""Gradient masks on a table above ``max_pull_bytes`` give PyTorch's result, without reading the whole gradient."""

import copy

import pytest
import torch
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, batch, train

import evershard as es
import evershard.torch as est

OLD = 13
IS_OLD = torch.arange(ROWS) < OLD
IS_NEW = ~IS_OLD
MASKS = [
    "grad = grad * IS_NEW[:, None]",
    "grad = IS_NEW[:, None].float().expand(ROWS, DIM) * grad",
    "grad = torch.mul(grad, torch.arange(DIM))",
    "grad *= torch.linspace(0, 1, ROWS)[:, None]",
    "grad.data.mul_(IS_NEW[:, None])",
    "grad = grad.masked_fill(IS_OLD[:, None], 0)",
    "grad.masked_fill_(IS_OLD[:, None], 0.0)",
    "grad = torch.where(IS_NEW[:, None], grad, torch.zeros(()))",
    "grad = torch.where(IS_OLD[:, None], 0.0, grad)",
    "grad = torch.where(IS_NEW[:, None], grad, torch.zeros_like(grad))",
    "grad[:OLD] = 0",
    "grad[1:-3:2, :] = 0",
    "grad.data[IS_OLD] = 0",
    "grad[torch.arange(OLD) - ROWS, ...] = 0",
    "grad[list(range(OLD))] = 0",
    "grad[:OLD].zero_()",
    "grad[:OLD, :].data.fill_(0)",
    "grad[:OLD] *= 0.25",
    "grad = grad.index_fill(0, torch.arange(OLD), 0)",
    "grad.index_fill_(0, torch.arange(OLD), 0)",
    "new = torch.zeros_like(grad); new[[14, 17]] = grad[[14, 17]]; grad = new",
    "new = torch.zeros_like(grad); new[-2:] = grad[-2:]; grad = new",
]


def masked(code, grad):
    names = {**globals(), "grad": grad}
    exec(code, names)
    return names["grad"]


def large(cluster, name):
    torch.manual_seed(0)
    plain = nn.Sequential(nn.Embedding(ROWS, DIM), nn.Linear(DIM, 1))
    return est.convert(copy.deepcopy(plain), cluster, ADAGRAD, name=name, max_pull_bytes=3 * 4 * DIM), plain


@pytest.mark.parametrize("code", MASKS)
def test_a_hook_masks_rows(small, name, code):
    models = large(small, name)
    for model in models:
        model[0].weight.register_hook(lambda grad: masked(code, grad.clone()))
    train(*models, lambda model, step: model(batch(step)).sin().sum(), steps=2)


def test_a_mask_applies_to_grad_itself(small, name):
    models = large(small, name)
    optimizer = est.Optimizer(models[0])
    for code in MASKS:
        for model in models:
            model.zero_grad(set_to_none=True)
            model(batch(0)).sin().sum().backward()
            model[0].weight.grad = masked(code, model[0].weight.grad)
        ours, plain = (model[0].weight.grad[torch.arange(ROWS)] for model in models)
        torch.testing.assert_close(ours, plain, msg=code)
    optimizer.zero_grad()


@pytest.mark.parametrize(
    ("code", "error", "text"),
    [
        ("grad[:OLD] = 1", es.TooLarge, r"grad\[rows\] = 0"),
        ("grad.masked_fill(IS_OLD[:, None], 1)", es.TooLarge, r"grad\[rows\] = 0"),
        ("grad[:OLD].add_(1)", es.TooLarge, r"grad\[rows\] = 0"),
        ("grad * IS_OLD[1:, None]", RuntimeError, "does not fit"),
        ("grad[[ROWS]] = 0", IndexError, "out of range"),
    ],
)
def test_what_is_no_mask_is_refused(small, name, code, error, text):
    model, _ = large(small, name)
    est.Optimizer(model)
    model[0].weight.register_hook(lambda grad: masked(code, grad))
    with pytest.raises(error, match=text):
        model(batch(0)).sum().backward()
