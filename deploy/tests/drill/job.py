"""The drill's training script. It handles no error and no signal.

In /mailbox, rank 0 appends each step to `steps`, and writes `result`. The file `finish` ends the training, and `hang`
makes rank 1 sleep forever, once. Each start by torchrun adds its host to `starts`.
"""
# ruff: noqa: E402

from __future__ import annotations

import argparse
import hashlib
import json
import os
import pathlib
import threading
import time

MAILBOX = pathlib.Path("/mailbox")
# Before the other imports, which can fail.
with open(MAILBOX / "starts", "a") as starts:
    print(os.uname().nodename, file=starts)

import torch
import torch.distributed as dist
from torch import nn

import evershard as es
import evershard.torch as est

IDS, DIM, BATCH = 10_000, 16, 64


def should_finish() -> bool:
    """The same answer on all ranks."""
    votes = torch.tensor([int((MAILBOX / "finish").exists())])
    dist.all_reduce(votes)
    return bool(votes)


def train(run: est.Run, steps: int, pause: float) -> None:
    scheduler = torch.optim.lr_scheduler.StepLR(run.optimizer, 50, 0.99)
    began: dict[int, float] = {}
    for step in run.batches(range(steps)):
        began[step + 1] = time.time()
        # Without resident rows, a step is durable once the next has ended. `after_step` would wait for each commit.
        if run.rank == 0 and (durable := step - 1) in began:
            with open(MAILBOX / "steps", "a") as file:
                print(json.dumps([durable, began.pop(durable), time.time()]), file=file)
        if should_finish():
            break
        if run.rank == 1 and (MAILBOX / "hang").exists():
            (MAILBOX / "hang").unlink()
            threading.Event().wait()
        time.sleep(pause)
        ids = torch.randint(IDS, (BATCH, 2), generator=torch.Generator().manual_seed(2 * step + run.rank))
        nn.functional.binary_cross_entropy_with_logits(run.model(ids), (ids[:, :1] > ids[:, 1:]).float()).backward()
        run.optimizer.step()
        run.optimizer.zero_grad()
        scheduler.step()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--checkpoints")
    parser.add_argument("--steps", type=int, default=1_000_000)
    parser.add_argument("--pause", type=float, default=0)
    parser.add_argument("--overlap", action=argparse.BooleanOptionalAction)
    parser.add_argument("--restart-here", action="store_true")
    options = parser.parse_args()

    torch.manual_seed(0)
    head = nn.Linear(2 * DIM, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1)
    model = nn.Sequential(nn.Embedding(IDS, DIM), nn.Flatten(), *head)
    every = options.checkpoints and es.CheckpointEvery(options.checkpoints, steps=50, keep_last=3)
    # With an earlier start's `began`, a restart would report that start's last steps again.
    settings = {"checkpoints": every, "step_timeout": 30, "overlap": options.overlap, "harmless": ["began"]}
    with es.connect(options.endpoints) as cluster:
        if options.restart_here:
            est.restart_here(cluster, "drill")
        with est.Run(cluster, "drill", model, es.Adagrad(lr=0.1), local=torch.optim.Adam, **settings) as run:
            train(run, options.steps, options.pause)
        if run.rank == 0:
            weights = run.materialize().state_dict()
            digests = {name: hashlib.sha256(one.numpy().tobytes()).hexdigest() for name, one in weights.items()}
            (MAILBOX / "result").write_text(json.dumps({"steps": run.step, "weights": digests}))


if __name__ == "__main__":
    main()
