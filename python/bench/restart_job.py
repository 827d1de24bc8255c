"""The training script of restart.py. Its folder's name is that of the run.

At each step of --wait-at, rank 1 writes its process id to `waiting-STEP`, once, and raises when `raise-STEP` appears,
or goes on when `continue-STEP` does. --first-wait-at does the same for rank 0. In the end, rank 0 writes a digest of
the weights to `bits`.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import evershard as es
import evershard.torch as est

IDS, BATCH = 1000, 16


def build_index(seconds: float) -> dict[str, int]:
    until = time.process_time() + seconds
    index = {f"item-{at}": at % IDS for at in range(300_000)}
    while time.process_time() < until:
        sorted(index, key=index.__getitem__)
    return index


def await_fault(folder: Path, step: int) -> None:
    if not (folder / f"waiting-{step}").exists():
        (folder / f"waiting-{step}").write_text(str(os.getpid()))
        deadline = time.monotonic() + 300
        while not (folder / f"raise-{step}").exists() and time.monotonic() < deadline:
            if (folder / f"continue-{step}").exists():
                return
            time.sleep(0.002)
        raise MemoryError("the benchmark's fault")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("endpoints")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--lease", type=float, required=True)
    parser.add_argument("--head", type=float, default=0.0)
    parser.add_argument("--wait-at", type=int, action="append", default=[])
    parser.add_argument("--first-wait-at", type=int, action="append", default=[])
    parser.add_argument("--directory", type=Path, help="of the local state; by default the folder")
    parser.add_argument("--restart-here", action="store_true")
    args = parser.parse_args()

    index = build_index(args.head)
    torch.manual_seed(0)
    model = nn.Sequential(nn.EmbeddingBag(IDS, 16), nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))
    data = TensorDataset(torch.tensor(list(index.values()))[torch.randint(len(index), (2 * args.steps * BATCH, 5))])
    cluster = es.connect(args.endpoints)
    name = args.folder.name
    if args.restart_here:
        est.restart_here(cluster, name)
    rule = es.Adagrad(lr=0.1)
    directory = (args.directory or args.folder).resolve()
    with est.Run(
        cluster, name, model, rule, local=torch.optim.Adam, overlap=True, directory=directory, lease=args.lease
    ) as run:
        loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, run.world_size, run.rank))
        for (ids,) in run.batches(loader):
            if run.step in (args.wait_at if run.rank else args.first_wait_at):
                await_fault(args.folder, run.step)
            time.sleep(0.01)
            nn.functional.mse_loss(run.model(ids), ids[:, :1] % 3.0).backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
    if run.rank == 0:
        weights = b"".join(one.numpy().tobytes() for one in run.materialize().state_dict().values())
        (args.folder / "bits").write_text(hashlib.sha256(weights).hexdigest())


if __name__ == "__main__":
    main()
