"""The gradients of lookups have the same bits in every run, without ``torch.use_deterministic_algorithms``."""

import copy

import pytest
import torch
from check_steps import counted
from on_device import DEVICE, traffic
from torch import nn
from torch.nn import functional
from torch_models import ADAGRAD

import evershard.torch as est
from evershard._torch.device import repeatable

ROWS, DIM = 40, 8
#: CUDA chooses atomics from about 3,000 ids.
IDS = torch.randint(12, (256, 16), generator=torch.Generator().manual_seed(0)) * 3
IDS[5] = 3
OFFSETS = torch.tensor([0, 0, 7, 80, 96, 4000, IDS.numel()])
LOOKUPS = {
    "rows": (nn.Embedding(ROWS, DIM), lambda table: table(IDS).mul_(2)),
    "padding": (nn.Embedding(ROWS, DIM, 3, scale_grad_by_freq=True), lambda table: table(IDS.int())),
    "mean": (nn.EmbeddingBag(ROWS, DIM), lambda table: table(IDS)),
    "max": (nn.EmbeddingBag(ROWS, DIM, mode="max", padding_idx=3), lambda table: table(IDS)),
    "max of offsets": (
        nn.EmbeddingBag(ROWS, DIM, mode="max", padding_idx=3, include_last_offset=True),
        lambda table: table(IDS.flatten(), OFFSETS),
    ),
    "function": (nn.Embedding(ROWS, DIM), lambda table: functional.embedding(IDS, table.weight, padding_idx=-1)),
    "max function": (nn.Embedding(ROWS, DIM), lambda table: functional.embedding_bag(IDS, table.weight, mode="max")),
    "index": (nn.Embedding(ROWS, DIM), lambda table: table.weight[IDS]),
    "index_select": (nn.Embedding(ROWS, DIM), lambda table: table.weight.index_select(0, IDS.flatten())),
}


def results_of(table, look_up):
    table.weight.grad = None
    output = look_up(table)
    factors = torch.rand(output.shape, generator=torch.Generator().manual_seed(1))
    output.backward(factors.to(output.device))
    return output.detach().cpu(), table.weight.grad.clone().cpu()


@pytest.mark.parametrize("kind", LOOKUPS)
def test_a_lookup_has_pytorchs_gradient_without_atomics(small, name, kind):
    plain, look_up = LOOKUPS[kind]
    ours = est.convert(copy.deepcopy(plain), small, ADAGRAD, name=name).to(DEVICE)
    est.Optimizer(ours)
    if traffic is not None:
        from simulated import unordered

        unordered.clear()
    first, second = (results_of(ours, look_up) for _ in range(2))
    assert traffic is None or not unordered
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    torch.testing.assert_close(first, results_of(plain, look_up), rtol=1e-5, atol=1e-5)


def test_a_gradient_in_pieces_has_second_derivatives(monkeypatch):
    monkeypatch.setattr(repeatable, "_VALUES_MAX", 1000 * DIM)
    results = []
    for embed, device in ((repeatable.embedding, DEVICE), (functional.embedding, "cpu")):
        weight = torch.linspace(-1, 1, ROWS * DIM, dtype=torch.float64).view(ROWS, DIM).to(device).requires_grad_()
        (first,) = torch.autograd.grad(embed(IDS.to(device), weight, 3).sin().sum(), weight, create_graph=True)
        results.append([first, *torch.autograd.grad(first.square().sum(), weight)])
    torch.testing.assert_close(*results, check_device=False)


@counted
def test_the_backward_passes_wait_for_nothing():
    weight, ids = torch.rand(ROWS, DIM, device=DEVICE, requires_grad=True), IDS.to(DEVICE)
    traffic.clear()
    repeatable.embedding(ids, weight, 3, scale_grad_by_freq=True).sum().backward()
    repeatable.embedding_bag(ids, weight, mode="max").sum().backward()
    assert not traffic
