"""Sharded layers and optimizers need no more of a device's memory in a run than in a plain loop."""

import contextlib
import gc

import pytest
import torch
import torch.distributed as dist
from check_steps import assert_equal
from device_ranks import as_rank, run_ranks
from on_device import traffic
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DeviceMesh, DTensor, Shard
from torch_models import ADAGRAD

import evershard.torch as est

LAYERS, STEPS = 8, 3
#: On a real device, the layers must outweigh the workspaces of its libraries.
WIDTH = 192 if traffic is not None else 2048


@pytest.mark.parametrize("ranks", [2, 4])
def test_a_run_and_its_restart_peak_as_a_plain_loop_does(small, name, tmp_path, ranks):
    run_ranks(__file__, ranks, small, name, tmp_path)


class Model(nn.Module):
    """Its layers need no collective, so that the simulated device can run them."""

    def __init__(self):
        super().__init__()
        self.table, self.layers = nn.Embedding(8, WIDTH), nn.ParameterList()

    def forward(self, ids):
        rows = self.table(ids)
        weights = (one.to_local() if isinstance(one, DTensor) else one for one in self.layers)
        return sum((rows @ one.t()).square().mean() for one in weights)


def zero(parameters):
    return ZeroRedundancyOptimizer([one for one in parameters if len(one) == WIDTH], torch.optim.Adam)


def check(cluster, name, directory, device, is_zero, **options):
    def measure(title, train, *arguments):
        """Returns this rank's weights, and the peak in sizes of the unsharded layers."""
        gc.collect()
        before = module.memory_allocated(device)
        torch.manual_seed(0)
        model = est.convert(Model(), cluster, ADAGRAD, name=title, if_exists="resume").to(device)
        torch.manual_seed(0 if is_zero else rank)
        for _ in range(LAYERS):
            values = torch.randn(WIDTH if is_zero else WIDTH // size, WIDTH).to(device)
            model.layers.append(values if is_zero else DTensor.from_local(values, mesh, [Shard(0)], run_check=False))
        del values
        module.reset_peak_memory_stats(device)
        train(model, title, *arguments)
        peak = (module.max_memory_allocated(device) - before) / (LAYERS * WIDTH * WIDTH * 4)
        return [(one if is_zero else one.to_local()).detach().cpu() for one in model.layers], peak

    def step(model, optimizer, ids):
        """The gradients stay allocated during the commit."""
        optimizer.zero_grad()
        model(ids).backward()
        optimizer.step()

    def plainly(model, _):
        wrapped = nn.parallel.DistributedDataParallel(model) if is_zero else model
        optimizer = est.Optimizer(wrapped, local=local(model.layers))
        for ids in batches:
            step(wrapped, optimizer, ids)

    def in_a_run(model, title, stop):
        # Each rank has a host of its own.
        given = {"local": local, "directory": f"{directory}/{rank}", "harmless": ["*"], **options}
        with contextlib.suppress(InterruptedError), est.Run(cluster, title, model, **given) as run:
            for ids in run.batches(batches):
                if run.step == stop:
                    raise InterruptedError
                step(run.model, run.optimizer, ids)
        dist.barrier()

    module, rank, size = torch.get_device_module(device), dist.get_rank(), dist.get_world_size()
    mesh, batches = DeviceMesh.from_group(dist.group.WORLD, device.type), [torch.arange(2)] * STEPS
    local = zero if is_zero else torch.optim.Adam
    expected, plain = measure(f"{name}-plain", plainly)
    first = measure(name, in_a_run, 2)[1]
    weights, second = measure(name, in_a_run, None)
    print(f"{name}: rank {rank} of {size} peaks at {plain:.2f}, in a run at {first:.2f}, restarted at {second:.2f}")
    assert max(first, second) <= 1.15 * plain
    if options:
        assert_equal(weights, expected)
    else:
        # The device updates resident rows, and rounds in other ways than the servers.
        torch.testing.assert_close(weights, expected, rtol=1e-4, atol=1e-6 if traffic is not None else 1e-4)


def main(cluster, name, directory, device):
    check(cluster, f"{name}-fsdp", directory, device, is_zero=False)
    check(cluster, f"{name}-zero", directory, device, is_zero=True, overlap=True)


if __name__ == "__main__":
    as_rank(main)
