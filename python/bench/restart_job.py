"""The training script of restart.py. Its folder's name is that of the run.

At each step of --wait-at, rank 1 writes its process id to `waiting-STEP`, once, and raises when `raise-STEP` appears,
or goes on when `continue-STEP` does. --first-wait-at does the same for rank 0. Each step begins by creating
`reached-STEP`. In the end, rank 0 writes a digest of the weights to `bits`.

With --plain, it trains without Evershard, and rank 0 creates a file `stepped-START` after the first step of each start.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

IDS, BATCH = 1000, 16
#: The plain job's steps between two checkpoints.
SAVE_EVERY = 15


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


def compute(model: nn.Module, ids: torch.Tensor, rank: int, step: int, args: argparse.Namespace) -> None:
    (args.folder / f"reached-{step}").touch()
    if step in (args.wait_at if rank else args.first_wait_at):
        await_fault(args.folder, step)
    time.sleep(0.01)
    nn.functional.mse_loss(model(ids), ids[:, :1] % 3.0).backward()


def train_in_run(model: nn.Module, data: TensorDataset, args: argparse.Namespace) -> nn.Module | None:
    """Returns the trained model on rank 0."""
    # The plain job must not pay for these imports.
    import evershard as es
    import evershard.torch as est

    cluster = es.connect(args.endpoints)
    name = args.folder.name
    if args.restart_here:
        est.restart_here(cluster, name)
    with est.Run(cluster, name, model, es.Adagrad(lr=0.1), local=torch.optim.Adam, lease=args.lease) as run:
        loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, run.world_size, run.rank))
        for (ids,) in run.batches(loader):
            compute(run.model, ids, run.rank, run.step, args)
            run.optimizer.step()
            run.optimizer.zero_grad()
    return None if run.rank else run.materialize()


def train_plainly(model: nn.Sequential, data: TensorDataset, args: argparse.Namespace) -> nn.Module | None:
    """As `train_in_run`. Each start has a store of its own, because torchrun's keeps the addresses of dead ranks."""
    start = os.environ["TORCHELASTIC_RESTART_COUNT"]
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", (args.folder / f"group-{start}").as_uri(), rank=rank, world_size=2)
    optimizers = [torch.optim.Adagrad(model[0].parameters(), lr=0.1), torch.optim.Adam(model[1:].parameters())]
    kept: list[nn.Module | torch.optim.Optimizer] = [model, *optimizers]
    file = args.folder / "checkpoint.pt"
    first = 0
    if file.exists():
        first, *states = torch.load(file)
        for one, state in zip(kept, states):
            one.load_state_dict(state)
    wrapped = nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, 2, rank))
    for step, (ids,) in itertools.islice(enumerate(loader), first, None):
        torch.manual_seed(2 * step + rank)
        compute(wrapped, ids, rank, step, args)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if not rank:
            (args.folder / f"stepped-{start}").touch()
            if (step + 1) % SAVE_EVERY == 0:
                torch.save([step + 1, *(one.state_dict() for one in kept)], file.with_suffix(".new"))
                file.with_suffix(".new").rename(file)
    dist.destroy_process_group()
    return None if rank else model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("endpoints")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--lease", type=float, required=True)
    parser.add_argument("--head", type=float, default=0.0)
    parser.add_argument("--wait-at", type=int, action="append", default=[])
    parser.add_argument("--first-wait-at", type=int, action="append", default=[])
    parser.add_argument("--restart-here", action="store_true")
    parser.add_argument("--plain", action="store_true")
    args = parser.parse_args()

    index = build_index(args.head)
    torch.manual_seed(0)
    model = nn.Sequential(nn.EmbeddingBag(IDS, 16), nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))
    data = TensorDataset(torch.tensor(list(index.values()))[torch.randint(len(index), (2 * args.steps * BATCH, 5))])
    trained = (train_plainly if args.plain else train_in_run)(model, data, args)
    if trained is not None:
        weights = b"".join(one.numpy().tobytes() for one in trained.state_dict().values())
        (args.folder / "bits").write_text(hashlib.sha256(weights).hexdigest())


if __name__ == "__main__":
    main()
