"""A click model that is retrained every day on generated data, and that gets a feature and wider rows on day 3.

    python examples/daily.py train 1 --endpoints URL --checkpoints file:///ckpt     (then 2, 3, ...)
    python examples/daily.py try 4 --rate 0.02 ...     trains day 4 in a fork
    python examples/daily.py promote ...               replaces the run with that fork
    python examples/daily.py rewind 2 ...              goes back to the end of day 2
    python examples/daily.py report 2 ...              says what day 2 has changed, and writes day-2.html
    python examples/daily.py release 2 ...             serves day 2 in the channel production; an earlier day rolls back
    python examples/daily.py forget user-7 ...         removes that user's row for good
    python examples/daily.py erase ...                 takes the forgotten rows out of the checkpoints' files

Kill `train` at any point, and start it again. docs/guide/daily.md explains each part.
"""

from __future__ import annotations

import argparse

import numpy as np
import torch
from torch import nn

import evershard as es
import evershard.torch as est

USERS, ITEMS, HOURS, BATCH, STEPS_PER_DAY = 400, 50, 24, 256, 40
#: The first day of the larger model.
CHANGE = 3
#: The settings of the table of users. The other tables have a row for each id.
USER_TABLE = {
    "unbounded": True,
    "initializer": es.Normal(std=0.05),
    "admission": es.Admission(filter_freq=3),
    "eviction": es.Eviction(steps_to_live=2 * STEPS_PER_DAY),
}
Batch = tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]


class Model(nn.Module):
    def __init__(self, day: int) -> None:
        super().__init__()
        dim = 8 if day < CHANGE else 16
        self.user = nn.Embedding(1, dim)
        self.item = nn.Embedding(ITEMS, 8)
        self.hour = nn.Embedding(HOURS, 1) if day >= CHANGE else None
        self.head = nn.Linear(8 + dim, 1)
        if self.hour is not None:
            nn.init.zeros_(self.hour.weight)

    def forward(self, user: torch.Tensor, item: torch.Tensor, hour: torch.Tensor) -> torch.Tensor:
        logits = self.head(torch.cat([self.item(item), self.user(user)], 1))
        return (logits if self.hour is None else logits + self.hour(hour)).squeeze(1)


def widen(stored: torch.Tensor, initial: torch.Tensor) -> torch.Tensor:
    """The new columns keep their initial values."""
    initial[:, : stored.shape[1]] = stored
    return initial


def pad(stored: torch.Tensor, initial: torch.Tensor) -> torch.Tensor:
    """The new inputs have no effect until they are trained."""
    return widen(stored, torch.zeros_like(initial))


def clicks_of(day: int) -> list[Batch]:
    """A quarter of the users is replaced each day."""
    random = np.random.default_rng(day)
    shape = (STEPS_PER_DAY, BATCH)
    users = random.integers(USERS, size=shape) + (day - 1) * USERS // 4
    items, hours = random.integers(ITEMS, size=shape), random.integers(HOURS, size=shape)
    clicks = random.logistic(size=shape) < 2 * (np.sin(users) + np.cos(items) + np.sin(hours))
    ids = np.reshape(es.hash_ids([f"user-{user}" for user in users.ravel()]), shape)
    return list(zip(*map(torch.from_numpy, (ids, items, hours, clicks.astype(np.float32)))))


def train(cluster: es.Cluster, name: str, day: int, rate: float) -> None:
    torch.manual_seed(day)
    clicks = clicks_of(day)
    with est.Run(
        cluster,
        name,
        Model(day),
        es.Adagrad(lr=rate),
        local=lambda parameters: torch.optim.Adam(parameters, lr=0.02),
        convert={"modules": {"user": USER_TABLE}},
        stage=f"day-{day}",
        migrate={"user": widen, "head": pad},
    ) as run:
        run.state["loss"] = 0.0
        for *features, label in run.batches(clicks):
            loss = nn.functional.binary_cross_entropy_with_logits(run.model(*features), label)
            loss.backward()
            run.optimizer.step()
            run.optimizer.zero_grad()
            run.state["loss"] += loss.item() / len(clicks)
    users = sum(len(ids) for ids, _ in cluster.table(f"{name}.user").scan())
    print(f"{name}, day {day}: step {run.step}, {users} users, loss {run.state['loss']:.6f}")


def save(cluster: es.Cluster, url: str, name: str) -> None:
    """A day that is trained again after a rewind may reuse its name."""
    if not any(one["name"] == name and not one.get("abandoned") for one in cluster.checkpoints(url)):
        cluster.checkpoint(url, name)


def report(cluster: es.Cluster, url: str, name: str, day: int) -> None:
    changes = es.compare(f"day-{day - 1}", f"day-{day}", url, run=name, namespace=cluster.namespace)
    print(changes)
    changes.write_html(f"day-{day}.html")


def release(cluster: es.Cluster, url: str, name: str, day: int) -> None:
    """Scores the day's checkpoint on the next day's clicks, and serves it."""
    model = est.load(url, name, Model(day), checkpoint=f"day-{day}", namespace=cluster.namespace)
    *features, label = clicks_of(day + 1)[0]
    with torch.no_grad():
        loss = nn.functional.binary_cross_entropy_with_logits(model(*features), label).item()
    cluster.release(url, f"v{day}", run=name, checkpoint=f"day-{day}", metrics={"loss": loss})
    cluster.set_channel(url, "production", f"v{day}", expect=cluster.channels(url).get("production"))
    print(f"{name}, day {day}: released with loss {loss:.6f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    commands = ["train", "try", "promote", "rewind", "report", "release", "forget", "erase"]
    parser.add_argument("command", choices=commands)
    parser.add_argument("what", nargs="?", default="1", help="a day from 1, or a user")
    parser.add_argument("--endpoints", default="http://127.0.0.1:7400", help="comma-separated server addresses")
    parser.add_argument("--name", default="daily", help="name of the run")
    parser.add_argument("--checkpoints", required=True, help="URL of a directory or bucket that the servers can write")
    parser.add_argument("--rate", type=float, default=0.2, help="learning rate of the tables")
    options = parser.parse_args()
    name, trial = options.name, f"{options.name}-trial"
    with es.connect(options.endpoints) as cluster:
        if options.command == "train":
            train(cluster, name, int(options.what), options.rate)
            save(cluster, options.checkpoints, f"day-{options.what}")
        elif options.command == "try":
            cluster.fork(name, trial, checkpoint=f"day-{int(options.what) - 1}", url=options.checkpoints, replace=True)
            train(cluster, trial, int(options.what), options.rate)
        elif options.command == "promote":
            cluster.fork(trial, name, replace=True, url=options.checkpoints)
        elif options.command == "rewind":
            cluster.rewind(name, checkpoint=f"day-{options.what}", url=options.checkpoints)
        elif options.command == "report":
            report(cluster, options.checkpoints, name, int(options.what))
        elif options.command == "release":
            release(cluster, options.checkpoints, name, int(options.what))
        elif options.command == "forget":
            cluster.forget(f"{name}.user", es.hash_ids([options.what]))
        else:
            for one in cluster.erase(options.checkpoints)["remaining"]:
                print(f"{one['place']}: until {one['until']}")


if __name__ == "__main__":
    main()
