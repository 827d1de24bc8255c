"""The whole life of a run on MovieLens 100k: a warm start, a stage for each day, the best epoch, and an evaluator.

    python examples/ranker.py pretrain
    torchrun --nproc-per-node 2 examples/ranker.py train monday --endpoints URL     (then tuesday, ...)
    python examples/ranker.py evaluate monday --endpoints URL                       (at any time)

The ratings are divided by time into an archive and five days. A tenth of each day is held out. Kill `train` at any
point, and start it again.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from evershard.demo import data

DAYS = ["monday", "tuesday", "wednesday", "thursday", "friday"]
USERS, ITEMS, DIM, BATCH, PATIENCE = 944, 1683, 16, 512, 3


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.user, self.item = nn.Embedding(USERS, DIM), nn.Embedding(ITEMS, DIM)
        self.head = nn.Sequential(nn.Linear(2 * DIM, 32), nn.ReLU(), nn.Linear(32, 1))
        for table in (self.user, self.item):
            nn.init.normal_(table.weight, std=0.05)

    def forward(self, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
        return 3.5 + self.head(torch.cat([self.user(user), self.item(item)], 1)).squeeze(1)


def ratings_of(day: str | None) -> tuple[torch.Tensor, torch.Tensor]:
    """The training and validation rows of user, item and stars. None stands for the archive."""
    archive, week = torch.from_numpy(data.history()).chunk(2)
    rows = archive if day is None else week.chunk(len(DAYS))[DAYS.index(day)]
    is_held_out = torch.arange(len(rows)) % 10 == 0
    return rows[~is_held_out], rows[is_held_out]


def loss_of(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(rows[:, 0], rows[:, 1]), rows[:, 2].float())


@torch.no_grad()
def rmse(model: nn.Module, rows: torch.Tensor) -> float:
    return math.sqrt(loss_of(model.eval(), rows))


def pretrain(directory: Path) -> None:
    """Plain PyTorch, without a cluster."""
    model, (rows, held_out) = Model(), ratings_of(None)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for batch in rows[torch.randperm(len(rows))].split(BATCH):
        loss_of(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save(model.state_dict(), directory / "pretrained.pt")
    print(f"archive: RMSE {rmse(model, held_out):.4f}")


def train(cluster: es.Cluster, name: str, day: str, epochs: int, directory: Path) -> None:
    (rows, held_out), pretrained = ratings_of(day), torch.load(directory / "pretrained.pt")
    rule, best, dataset = es.Adagrad(lr=0.05), directory / f"{name}-{day}.pt", torch.utils.data.TensorDataset(rows)
    adam = torch.optim.Adam
    with est.Run(cluster, name, Model(), rule, local=adam, start_from=pretrained, stage=day) as run:
        loader = DataLoader(dataset, BATCH, sampler=DistributedSampler(dataset, run.world_size, run.rank))
        state = run.state
        state.update(best=math.inf, best_epoch=0)
        for epoch in run.epochs(epochs, data=loader):
            if epoch > state["best_epoch"] + PATIENCE:
                break
            state["sum"] = 0.0
            run.model.train()
            for (batch,) in run.batches(loader):
                loss = loss_of(run.model, batch)
                loss.backward()
                run.optimizer.step()
                run.optimizer.zero_grad()
                state["sum"] += loss.item()
            score = rmse(run.module, held_out)  # Equal on all ranks.
            if run.rank == 0:
                print(f"{day}, epoch {epoch}: loss {state['sum'] / len(loader):.4f}, RMSE {score:.4f}", flush=True)
            if score < state["best"]:
                state.update(best=score, best_epoch=epoch)
                if run.rank == 0:
                    torch.save(run.materialize().state_dict(), best)
        # Readers and the next day get the best epoch.
        run.module.load_state_dict(torch.load(best))
    if run.rank == 0:
        print(f"{day} ends at step {run.step} with epoch {state['best_epoch']}: RMSE {state['best']:.4f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("command", choices=["pretrain", "train", "evaluate"])
    parser.add_argument("day", nargs="?", choices=DAYS, default=DAYS[0])
    parser.add_argument("--endpoints", default="http://127.0.0.1:7400", help="comma-separated server addresses")
    parser.add_argument("--name", default="ranker", help="name of the run")
    parser.add_argument("--epochs", type=int, default=20, help="the most passes over a day's data")
    parser.add_argument("--directory", type=Path, default=Path(), help="for saved models; all ranks must see it")
    options = parser.parse_args()
    torch.manual_seed(0)
    if options.command == "pretrain":
        pretrain(options.directory)
        return
    with es.connect(options.endpoints) as cluster:
        if options.command == "train":
            train(cluster, options.name, options.day, options.epochs, options.directory)
        else:
            model = est.load(cluster, options.name, Model())
            print(f"{options.day}: RMSE {rmse(model, ratings_of(options.day)[1]):.4f}")


if __name__ == "__main__":
    main()
