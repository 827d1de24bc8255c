"""A script's own tensors on an accelerator survive a restart, also on another type of device."""

import contextlib

import pytest
import torch
from on_device import DEVICE
from torch import nn

import evershard as es
import evershard.torch as est


def train(cluster, name, device=DEVICE, crash_at=None, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(8, 2), nn.Linear(2, 1)).to(device)
    late, total = torch.zeros(5000, device=device), torch.zeros(2, device=device)
    run = est.Run(cluster, name, model, es.SGD(lr=0.1), local=torch.optim.SGD, **options)
    with contextlib.suppress(KeyError), run:
        for ids in run.batches([torch.arange(8)] * 12):
            if run.step == crash_at:
                raise KeyError
            model(ids).sum().backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            total = total + torch.ones(2, device=device)
            if run.step > 5:
                late.data[1234] += 1
        return late.sum().item(), total.tolist(), total.device.type


@pytest.mark.parametrize("resident", [True, False])
def test_a_late_write_through_data_is_kept(small, name, resident):
    assert train(small, name, crash_at=9, resident=resident) is None
    assert train(small, name, resident=resident) == (7, [12, 12], DEVICE.type)


def test_a_value_follows_the_model_to_another_type_of_device(small, name):
    train(small, name, crash_at=3), train(small, name, torch.device("cpu"), crash_at=8)
    assert train(small, name) == (7, [12, 12], DEVICE.type)
