"""A PyTorch model in a synchronous job under torchrun, which restarts the workers when one is killed.

    evershard dev --dir data &
    torchrun --master-addr 127.0.0.1 --nproc-per-node 2 --max-restarts 1 \\
        examples/torchrun_job.py --endpoints "$(cat data/endpoints)" --kill-at 40

All weights, the optimizer state and the step count are on the cluster, so a restarted worker loads nothing.
At the end, rank 0 repeats the run in plain PyTorch and prints the largest difference between the weights.
"""

from __future__ import annotations

import argparse
import os
import signal

import torch
from torch import nn

import evershard as es
import evershard.torch as est

IDS, DIM, BATCH, LR = 100, 8, 64, 0.1


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.user = nn.Embedding(IDS, DIM)
        self.item = nn.Embedding(IDS, DIM)
        self.head = nn.Sequential(nn.Linear(2 * DIM, 16), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
        return self.head(torch.cat([self.user(user), self.item(item)], 1)).squeeze(1)


def loss_of(model: nn.Module, step: int, rank: int) -> torch.Tensor:
    """The batch depends only on the step and rank, so a restarted worker sees the same data."""
    user, item = torch.randint(IDS, (2, BATCH), generator=torch.Generator().manual_seed(4096 * step + rank))
    return nn.functional.binary_cross_entropy_with_logits(model(user, item), (user > item).float())


def train_locally(steps: int, ranks: int) -> nn.Module:
    model = Model()
    optimizer = torch.optim.Adagrad(model.parameters(), lr=LR, initial_accumulator_value=0.01)
    for step in range(steps):
        torch.stack([loss_of(model, step, rank) for rank in range(ranks)]).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", required=True, help="comma-separated server addresses")
    parser.add_argument("--name", default="torchrun-example", help="name of the job and prefix of its tables")
    parser.add_argument("--steps", type=int, default=100, help="number of training steps")
    parser.add_argument("--kill-at", type=int, help="the last rank kills itself once, during this step")
    options, here = parser.parse_args(), est.from_environment()

    with es.connect(options.endpoints) as cluster:
        rule = es.Adagrad(lr=LR, initial_accumulator=0.01)
        model = est.convert(Model(), cluster, optimizer=rule, name=options.name)
        dense = est.DenseParameters(model, cluster, options.name, optimizer=rule)
        with est.job_from_environment(cluster, options.name, aggregate="mean").worker(here.rank) as worker:
            print(f"rank {here.rank} starts at step {worker.clock}", flush=True)
            optimizer = est.Optimizer(model, worker=worker)
            while (step := worker.clock) < options.steps:
                dense.pull()
                loss_of(model, step, here.rank).backward()
                optimizer.step()
                optimizer.zero_grad()
                if (step, here.rank, here.restart_count) == (options.kill_at, here.world_size - 1, 0):
                    os.kill(os.getpid(), signal.SIGKILL)
                worker.tick()
        if here.rank == 0:
            trained = est.materialize(model).state_dict()
            expected = train_locally(options.steps, here.world_size).state_dict()
            difference = max(float((trained[key] - expected[key]).abs().max()) for key in expected)
            print(f"largest difference from plain PyTorch: {difference:.1e}")


if __name__ == "__main__":
    main()
