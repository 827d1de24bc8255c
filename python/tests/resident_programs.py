"""Small random training programs, each given by a number, that run stepwise or on resident rows.

As a script, it takes endpoints, a run's name, that number, and JSON with the keywords of `train`. It may be one of
several ranks.
"""

import contextlib
import hashlib
import json
import os
import random
import signal
import sys
import time

import numpy as np
import torch
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

import evershard as es
import evershard.torch as est

ROWS, DIM, EPOCHS, BATCHES = 200, 8, 2, 12
RULES = [
    es.SGD(lr=0.1),
    es.SGD(lr=0.05, momentum=0.9, nesterov=True, weight_decay=0.01),
    es.Adagrad(lr=0.1, initial_accumulator=0.1, clip_value=0.02),
    es.Adagrad(lr=0.1, rowwise=True, schedule=es.WarmUp(steps=7)),
    es.Adam(lr=0.02),
    es.SparseAdam(lr=0.02),
    es.AdamW(lr=0.02, clip_norm=0.05),
    es.RMSprop(lr=0.01, momentum=0.5, centered=True),
    es.FTRL(lr=0.1, l1=0.001),
]
TABLES = [
    {},
    {"table_dtype": "bf16"},
    {"admission": es.Admission(filter_freq=3)},
    {"table_dtype": "f16", "admission": es.Admission(admit_probability=0.7)},
    {"eviction": es.Eviction(steps_to_live=5)},
]
#: A restart drops the rounding errors of int8, so only a program that is not killed may use it.
ENCODINGS = ["f32", "bf16", "f16", "int8"]


class Net(nn.Module):
    def __init__(self, width=DIM):
        super().__init__()
        # A load changes these before it reaches the tables.
        self.layers = nn.Sequential(nn.Linear(DIM, width), nn.BatchNorm1d(width), nn.Dropout(0.2), nn.Linear(width, 1))
        self.user = nn.Embedding(ROWS, DIM, padding_idx=0)
        self.history = nn.EmbeddingBag(ROWS, DIM)

    def forward(self, ids):
        rows = self.user(ids[:, 0]) + self.history(ids[:, 1:])
        return (self.layers(rows).tanh() - ids[:, :1].to(rows.device) % 2).square().mean()


def batches(count=BATCHES, rank=0):
    ids = torch.rand((count, 16, 4), generator=torch.Generator().manual_seed(1 + rank)).square() * ROWS
    return list(ids.long())


def rows_of(table):
    """Its ids, weights and counts, in the order of the ids."""
    pieces = [(ids, rows, *(one for one in usage if one is not None)) for ids, rows, usage in table.scan(usage=True)]
    columns = [np.concatenate(column) for column in zip(*pieces)]
    return [column[np.argsort(columns[0])] for column in columns]


def digest(module):
    """Of the tables on the servers, and of the other layers."""
    arrays = [*rows_of(module.user.table), *rows_of(module.history.table)]
    own = (one.to_local() if hasattr(one, "to_local") else one for one in module.layers.state_dict().values())
    arrays += [one.cpu().numpy() for one in own]
    return hashlib.sha256(b"".join(one.tobytes() for one in arrays)).hexdigest()


def sharded(model, layers):
    """The model and the factory of its optimizer, for "ddp", "zero" or "fsdp"."""
    if layers == "fsdp":
        from torch.distributed import fsdp

        mesh = torch.distributed.init_device_mesh("cpu", (torch.distributed.get_world_size(),))
        fsdp.fully_shard(model, mesh=mesh, ignored_params={model.user.weight, model.history.weight})
    return model, (lambda own: ZeroRedundancyOptimizer(own, torch.optim.Adam)) if layers == "zero" else torch.optim.Adam


def train(cluster, name, number, stop=None, at=0, may_round=False, place="cpu", layers="ddp", width=DIM, **options):
    """Returns the digest of the result, and the sum of the losses. At step `at`, it gets the signal `stop`."""
    choice = random.Random(number)
    rule, convert = RULES[number % len(RULES)], TABLES[number % len(TABLES)]
    encoding = ENCODINGS[number % len(ENCODINGS)]
    accumulated, clips, sums = choice.choice([1, 1, 2]), choice.random() < 0.4, choice.choice(["f32", "f32", "bf16"])
    schedule = choice.choice(["none", "each step", "each epoch", "by hand"])
    torch.manual_seed(number)
    model, local = sharded(Net(width).to(place), layers)
    total = 0.0
    options.setdefault("resident", False)
    with est.Run(cluster, name, model, rule, local=local, convert=convert, sums=sums, **options) as run:
        loader = batches(rank=run.rank)
        torch.manual_seed(number + run.rank)
        if may_round or encoding != "int8":
            run.module.user.table = run.module.user.table.with_encoding(encoding)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.9) if "each" in schedule else None
        for _ in run.epochs(EPOCHS):
            for ids in run.batches(loader):
                if stop is not None and run.step == at:
                    _stop(stop)
                if schedule == "by hand" and run.step == 5:
                    run.optimizer.table_groups[0]["lr"] = 0.03
                is_last = run.batch % accumulated == accumulated - 1
                with contextlib.nullcontext() if is_last else getattr(run.model, "no_sync", contextlib.nullcontext)():
                    loss = run.model(ids)
                    loss.backward()
                total += loss.item()
                if is_last:
                    if clips:
                        nn.utils.clip_grad_norm_(run.model.parameters(), 0.5)
                    run.optimizer.step()
                    run.optimizer.zero_grad()
                    if schedule == "each step":
                        scheduler.step()
            if schedule == "each epoch":
                scheduler.step()
        return f"{digest(run.module)} {total!r} {run.step} {run.optimizer.worker.clock}"


def _stop(name):
    """With "hang", the process only stays in its batch."""
    if est.from_environment().restart_count:
        return
    if name != "hang":
        os.kill(os.getpid(), getattr(signal, name))
    time.sleep(60)


if __name__ == "__main__":
    with es.connect(sys.argv[1]) as connected:
        keywords = json.loads(sys.argv[4])
        if keywords.pop("restarts", False):
            est.restart_here(connected, sys.argv[2])
        if (rank := int(os.environ.get("RANK", 0))) not in keywords.pop("on_ranks", [rank]):
            del keywords["stop"]
        if keywords.get("layers") == "fsdp":
            est.init_process_group()
        print(train(connected, sys.argv[2], int(sys.argv[3]), **keywords))
