"""The usual job: DDP under torchrun, with the embeddings on Evershard. It survives the death of a rank and a server.

    evershard dev --dir data &
    torchrun --master-addr 127.0.0.1 --nproc-per-node 2 --max-restarts 1 \\
        examples/torchrun_job.py --endpoints "$(cat data/endpoints)" \\
        --kill-at 40 --kill-server-at 70 --server-pid "$(cat data/node-1/pid)"

The dense layers, their optimizer and the scheduler stay on the ranks, and est.Run restores them after a restart.
At the end, rank 0 repeats the run in plain PyTorch and prints the largest difference between the weights.
For several hosts, see docs/guide/many-ranks.md.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import signal

import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR

import evershard as es
import evershard.torch as est

IDS, DIM, BATCH, LR, ACCUMULATOR = 100, 8, 64, 0.1, 0.01


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.user = nn.Embedding(IDS, DIM)
        self.item = nn.Embedding(IDS, DIM)
        self.head = nn.Sequential(nn.Linear(2 * DIM, 16), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
        return self.head(torch.cat([self.user(user), self.item(item)], 1)).squeeze(1)


def batch_of(step: int, rank: int) -> torch.Tensor:
    """Users and items. They depend only on the step and rank, so a restarted rank sees the same data."""
    return torch.randint(IDS, (2, BATCH), generator=torch.Generator().manual_seed(4096 * step + rank))


def loss_of(model: nn.Module, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
    return nn.functional.binary_cross_entropy_with_logits(model(user, item), (user > item).float())


def train_locally(steps: int, ranks: int) -> nn.Module:
    model = Model()
    optimizer = torch.optim.Adagrad(model.parameters(), lr=LR, initial_accumulator_value=ACCUMULATOR)
    scheduler = StepLR(optimizer, 10, 0.9)
    for step in range(steps):
        torch.stack([loss_of(model, *batch_of(step, rank)) for rank in range(ranks)]).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", required=True, help="comma-separated server addresses")
    parser.add_argument("--name", default="torchrun-example", help="name of the job and prefix of its tables")
    parser.add_argument("--steps", type=int, default=100, help="number of training steps")
    parser.add_argument("--checkpoints", help="URL for checkpoints, to which the job returns if its layers are lost")
    parser.add_argument("--checkpoint-steps", type=int, default=50, help="steps between two checkpoints")
    parser.add_argument("--step-timeout", type=float, help="seconds after which a stuck rank exits")
    parser.add_argument("--fresh", action="store_true", help="discard an earlier run of this name")
    parser.add_argument("--launch-id", help="equal in all restarts, so that --fresh discards only once")
    parser.add_argument("--kill-at", type=int, help="the last rank kills itself once, during this step")
    parser.add_argument("--kill-server-at", type=int, help="rank 0 kills a server once, after this step")
    parser.add_argument("--server-pid", type=int, help="the process id of that server, on the host of rank 0")
    options, here = parser.parse_args(), est.from_environment()
    if options.kill_server_at is not None and (options.server_pid or 0) <= 0:
        parser.error("--kill-server-at needs a server's process id in --server-pid")

    restarts = {"fresh": options.fresh, "launch_id": options.launch_id, "step_timeout": options.step_timeout}
    # A restart restores the script's variables, except for those that are named here.
    restarts.update(harmless=["is_first_step"])
    if options.checkpoints:
        every = es.CheckpointEvery(options.checkpoints, steps=options.checkpoint_steps, keep_last=3)
        restarts.update(checkpoints=every)

    with es.connect(options.endpoints) as cluster:
        rule = es.Adagrad(lr=LR, initial_accumulator=ACCUMULATOR)
        dense = functools.partial(torch.optim.Adagrad, lr=LR, initial_accumulator_value=ACCUMULATOR)
        batches = [tuple(batch_of(step, here.rank)) for step in range(options.steps)]
        with est.Run(cluster, options.name, Model(), rule, local=dense, distributed="sharded", **restarts) as run:
            scheduler = StepLR(run.optimizer, 10, 0.9)
            is_first_step = True
            for user, item in run.batches(batches):
                step = run.step
                if is_first_step:
                    is_first_step = False
                    print(f"rank {run.rank} starts at step {step}", flush=True)
                loss_of(run.model, user, item).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                scheduler.step()
                if (step, run.rank, here.restart_count) == (options.kill_at, run.world_size - 1, 0):
                    os.kill(os.getpid(), signal.SIGKILL)
                if (step, run.rank) == (options.kill_server_at, 0):
                    # A restart may repeat this step.
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(options.server_pid, signal.SIGKILL)
                    print(f"killed a server after step {step}", flush=True)
        if here.rank == 0:
            trained = run.materialize().state_dict()
            expected = train_locally(options.steps, here.world_size).state_dict()
            difference = max(float((trained[key] - expected[key]).abs().max()) for key in expected)
            print(f"largest difference from plain PyTorch: {difference:.1e}")


if __name__ == "__main__":
    main()
