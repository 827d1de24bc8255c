"""Under DDP, the first rank may load a state alone, and others may come late. torchrun runs this file on two ranks."""

import copy
import datetime
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch_models import ADAGRAD, Net, adagrad, assert_same, batch, torchrun

import evershard as es
import evershard.torch as est
from evershard._torch.ranks import loading_ranks


def test_ranks_match_pytorch(binary, tmp_path):
    with es.local(1, 1, durability="memory") as cluster:
        assert torchrun(tmp_path, 0, __file__, cluster.endpoints[0], tmp_path).count("matches") == 2


def train(model, optimizer, steps):
    for step in steps:
        model(batch(2 * step + dist.get_rank())).backward()
        optimizer.step()
        optimizer.zero_grad()


def start(cluster, directory, mode, load=None):
    torch.manual_seed(0)
    model = Net()
    if cluster is not None:
        est.convert(model, cluster, ADAGRAD, name=str(mode), if_exists="resume", max_pull_bytes=0)
        est.include_tables(model, directory)
    if load is not None and dist.get_rank() == 0:
        model.load_state_dict(load)
    wrapped = nn.parallel.DistributedDataParallel(model)
    local = adagrad(model)
    return wrapped, local if cluster is None else est.Optimizer(wrapped, local=local, distributed=mode)


def scenario(cluster, directory, mode):
    """Yields the model whenever it must equal PyTorch's."""
    is_first = dist.get_rank() == 0
    model, optimizer = start(cluster, directory, mode)
    saved = []
    for step in range(2):
        train(model, optimizer, [step])
        saved.append(copy.deepcopy([model.module.state_dict(), optimizer.state_dict()]))
    train(model, optimizer, [9])

    # The first rank alone, in mid-run. The other one is already in its next collective.
    if is_first:
        model.module.load_state_dict(saved[0][0])
    for parameter in (model if cluster is None else model.module.head).parameters():
        dist.broadcast(parameter.data, 0)
    yield model.module

    # Then all, of another state.
    for part, state in zip((model.module, optimizer), saved[1]):
        part.load_state_dict(state)
    yield model.module
    train(model, optimizer, [2])

    # All, but the other rank starts only when the first has finished.
    if not is_first:
        dist.barrier()
    for part, state in zip((model.module, optimizer), saved[0]):
        part.load_state_dict(state)
    if is_first:
        dist.barrier()
    train(model, optimizer, [3])
    yield model.module

    # A restart in which the first rank loads before DDP broadcasts the local layers.
    model, optimizer = start(cluster, directory, mode, load=saved[1][0])
    yield model.module
    train(model, optimizer, [4])


def main(cluster, directory):
    loading_ranks.GRACE_SECONDS = 0.2
    for mode in (True, "sharded"):
        for ours, plain in zip(scenario(cluster, directory, mode), scenario(None, directory, mode)):
            assert_same(ours, plain)
            dist.barrier()
    parts = start(cluster, directory, True)
    with pytest.raises((RuntimeError, es.EvershardError), match="first rank" if dist.get_rank() else "fresh start"):
        train(*parts, [0])
    print("matches", flush=True)


if __name__ == "__main__":
    dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=60))
    main(es.connect(sys.argv[1]), Path(sys.argv[2]))
    dist.destroy_process_group()
