"""Uneven inputs, writes and checkpoints under DDP. torchrun runs this file on two ranks."""

import copy
import datetime
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch_models import ADAGRAD, DIM, ROWS, Net, adagrad, assert_same, batch, torchrun

import evershard as es
import evershard.torch as est


def test_ranks_match_pytorch(binary, tmp_path):
    with es.local(1, 1, durability="memory") as cluster:
        assert torchrun(tmp_path, 0, __file__, cluster.endpoints[0], tmp_path).count("matches") == 2 * 9


def runs(cluster, name, make=Net, **options):
    torch.manual_seed(0)
    plain = make()
    ours = est.convert(copy.deepcopy(plain), cluster, ADAGRAD, name=name, if_exists="replace", **options)
    ours, plain = map(nn.parallel.DistributedDataParallel, (ours, plain))
    yield ours, est.Optimizer(ours.module, local=adagrad(ours))
    yield plain, adagrad(plain)
    assert_same(ours.module, plain.module)
    print("matches", flush=True)
    dist.barrier()


def train(model, optimizer, steps, passes=1):
    for step in steps:
        for part in range(passes):
            model(batch(10 * step + 2 * part + dist.get_rank())).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def main(cluster, directory):
    rank = dist.get_rank()
    for longer, options in ((0, {}), (1, {}), (1, {"divide_by_initial_world_size": False})):
        for model, optimizer in runs(cluster, "join"):
            for epoch in range(2):
                with model.join(**options):
                    train(model, optimizer, range(2 + 3 * (rank == longer)), passes=1 + epoch)
                # The rank that joined first missed steps of its local optimizer.
                for state in optimizer.state.values():
                    dist.broadcast(state["sum"], longer)

    for model, optimizer in runs(cluster, "write"):
        for step in range(3):
            train(model, optimizer, [step])
            model.module.user.weight.data.mul_(0.5)

    for model, optimizer in runs(cluster, "pipeline"):
        loader = [batch(2 * step + rank) for step in range(6)]
        for ids in est.pipeline(model, loader) if isinstance(optimizer, est.Optimizer) else loader:
            model(ids).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    for model, optimizer in runs(cluster, "sparse", lambda: nn.Embedding(ROWS, DIM, sparse=True)):
        train(model, optimizer, range(3))

    for limit, steps in ((0, 2), (1 << 20, 2), (0, 0)):
        for model, optimizer in runs(cluster, "resume", max_pull_bytes=limit):
            if isinstance(optimizer, est.Optimizer):
                est.include_tables(model, directory / "tables")
            train(model, optimizer, range(steps))
            saved = [copy.deepcopy([model.state_dict(), optimizer.state_dict()])]
            # Either rank's state must do.
            dist.broadcast_object_list(saved, src=int(limit == 0))
            train(model, optimizer, range(2, 4))
            model.load_state_dict(saved[0][0])
            optimizer.load_state_dict(saved[0][1])
            train(model, optimizer, range(4, 6))


if __name__ == "__main__":
    dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=60))
    main(es.connect(sys.argv[1]), Path(sys.argv[2]))
    dist.destroy_process_group()
