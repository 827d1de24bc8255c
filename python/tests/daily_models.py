"""A model whose tables, layers and rules a test changes from day to day, and the script that trains one day."""

import dataclasses
import hashlib

import torch
from torch import nn

import evershard as es
import evershard.torch as est

ROWS = 40
STEPS = 3
RULE = es.Adagrad(lr=0.1, initial_accumulator=0.1)


class Crash(Exception):
    pass


@dataclasses.dataclass(frozen=True)
class Day:
    number: int
    #: The width of each table.
    tables: dict = dataclasses.field(default_factory=lambda: {"user": 4})
    heads: tuple = ("first",)
    rule: object = RULE
    convert: dict = dataclasses.field(default_factory=dict)
    is_meta: bool = False
    migrate: dict | None = None

    def next(self, **changes):
        return dataclasses.replace(self, number=self.number + 1, **changes)

    def batches(self):
        """Each day lacks some of the ids."""
        generator = torch.Generator().manual_seed(self.number)
        return list((torch.randint(ROWS // 2, (STEPS, 8), generator=generator) + 7 * self.number) % ROWS)


class Model(nn.Module):
    def __init__(self, day):
        super().__init__()
        torch.manual_seed(day.number)
        options = {"device": "meta" if day.is_meta else "cpu", "sparse": not isinstance(day.rule, es.Adagrad)}
        self.tables = nn.ModuleDict({key: nn.Embedding(ROWS, dim, **options) for key, dim in day.tables.items()})
        self.heads = nn.ModuleDict({key: nn.Linear(sum(day.tables.values()), 1) for key in day.heads})

    def forward(self, ids):
        rows = torch.cat([table(ids) for table in self.tables.values()], 1)
        return sum(head(rows) for head in self.heads.values())


def resize(stored, initial):
    common = tuple(slice(min(sizes)) for sizes in zip(stored.shape, initial.shape))
    initial[common] = stored[common]
    return initial


def adagrad(parameters):
    return torch.optim.Adagrad(parameters, lr=0.1, initial_accumulator_value=0.1)


def step(model, optimizers, ids):
    nn.functional.mse_loss(model(ids), ids[:, None] % 3.0).backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


def open_run(cluster, day, name="daily", model=None, **options):
    options = {
        "local": adagrad,
        "convert": day.convert,
        "stage": f"day-{day.number}",
        "migrate": day.migrate,
        **options,
    }
    return est.Run(cluster, name, model or Model(day), day.rule, **options)


def train(cluster, day, name="daily", crash_at=None, **options):
    """Returns a digest of the step, the layers, and what the model predicts for every id."""
    with open_run(cluster, day, name, **options) as run:
        for ids in run.batches(day.batches()):
            if run.step == crash_at:
                raise Crash
            step(run.model, [run.optimizer], ids)
        return f"{run.step} {digest(run.module)}"


@torch.no_grad()
def digest(model):
    is_training = model.training
    values = [model.eval()(torch.arange(ROWS)), *model.heads.parameters()]
    model.train(is_training)
    return hashlib.sha256(b"".join(one.numpy().tobytes() for one in values)).hexdigest()[:16]


def loaded(cluster, day, name="daily"):
    return digest(est.load(cluster, name, Model(day)))


def tables_of(cluster):
    """The number of each table, except the package's own. Drafts count."""
    tables = {one["name"]: one["number"] for one in cluster.routing()["tables"]}
    return {name: tables[name] for name in tables if not name.startswith("evershard.") or "draft" in name}
