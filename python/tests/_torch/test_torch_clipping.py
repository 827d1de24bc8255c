"""Clipping on the stored rows gives the bits of clipping through each table's `.grad`."""

import pytest
import torch
from torch import nn
from torch_models import batch, pair

import evershard.torch as est
from evershard._torch.grad import clipping


def clipped(model, order, is_dense):
    model.zero_grad()
    model(batch(0)).backward()
    if is_dense:
        # This also reaches the rows that the batch has not used.
        model.user.weight.grad.clamp_(min=0.5)
    est.timings(reset=True)
    norm = nn.utils.clip_grad_norm_(model.parameters(), 0.01, order)
    operations = est.timings().get("operations", {}).get("calls")
    return [norm, *(one.grad.clone() for one in model.parameters())], operations


@pytest.mark.parametrize("is_dense", [False, True])
def test_both_paths_agree(small, name, monkeypatch, is_dense):
    ours, plain = pair(small, name)
    est.Optimizer(ours)
    for order in (2, 1, "inf", 0.5, 0, -1):
        together, few = clipped(ours, order, is_dense)
        with monkeypatch.context() as patch:
            patch.setattr(clipping, "_is_on_host", lambda grad: False)
            apart, many = clipped(ours, order, is_dense)
        torch.testing.assert_close(together, apart, rtol=0, atol=0)
        torch.testing.assert_close(together, clipped(plain, order, is_dense)[0], rtol=1e-4, atol=1e-7)
        assert few < many
