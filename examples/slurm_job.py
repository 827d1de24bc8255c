"""A job that Slurm may preempt and requeue at any moment. examples/slurm_job.sbatch submits it.

It has no signal handler, and its checkpoints are optional. At the end it prints a digest of all weights, which is the
same whether or not the job was interrupted.
"""

from __future__ import annotations

import argparse
import hashlib
import os
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import evershard as es
import evershard.torch as est

IDS, DIM, SAMPLES, BATCH = 1000, 16, 12_800, 64


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.user = nn.Embedding(IDS, DIM)
        self.item = nn.Embedding(IDS, DIM)
        self.head = nn.Sequential(nn.Linear(2 * DIM, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))

    def forward(self, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
        return self.head(torch.cat([self.user(user), self.item(item)], 1)).squeeze(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    endpoints = os.environ.get("EVERSHARD_ENDPOINTS")
    parser.add_argument("--endpoints", default=endpoints, required=not endpoints, help="comma-separated server URLs")
    parser.add_argument("--checkpoints", type=Path, help="a directory that every server can write to")
    parser.add_argument("--name", default="slurm-example", help="name of the run")
    parser.add_argument("--epochs", type=int, default=20, help="number of passes over the data")
    options = parser.parse_args()

    torch.manual_seed(0)
    users, items = torch.randint(IDS, (2, SAMPLES))
    data = TensorDataset(users, items, (users > items).float())
    rule = es.Adagrad(lr=0.1)
    settings: dict[str, Any] = {"local": lambda parameters: torch.optim.Adam(parameters, 0.01)}
    if options.checkpoints:
        # A real model would take one every few minutes.
        settings["checkpoints"] = es.CheckpointEvery(options.checkpoints.absolute().as_uri(), seconds=5, keep_last=3)
    with (
        es.connect(options.endpoints, timeout=120) as cluster,
        est.Run(cluster, options.name, Model(), rule, **settings) as run,
    ):
        scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.9)
        loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, run.world_size, run.rank), num_workers=1)
        for epoch in run.epochs(options.epochs, data=loader):
            if run.rank == 0:
                print(f"epoch {epoch} from step {run.step}", flush=True)
            for user, item, label in run.batches(loader):
                nn.functional.binary_cross_entropy_with_logits(run.model(user, item), label).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
            scheduler.step()
        if run.rank == 0:
            weights = b"".join(one.detach().numpy().tobytes() for one in run.materialize().parameters())
            print(f"done after {run.step} steps, with the weights {hashlib.sha256(weights).hexdigest()[:16]}")


if __name__ == "__main__":
    main()
