"""The cases of `make bench-wide` for forgotten ids, releases and channels."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import partial

import numpy as np
import torch
from torch import nn
from wide_meter import RULE, Case, Cost, Pair, cost_of, once, one_node, random_rows, scratch, table_of
from wide_models import warm_cluster
from wide_retrieval import DIM, IDS, learn

import evershard as es
import evershard.torch as est

STEPS, REQUESTS = 100, 20
#: One id in this many is forgotten, or changes between two releases.
SHARE = 5


def forgetting(rows: int) -> Iterator[Pair]:
    """Without `forget`, a user removes the rows and writes a full checkpoint."""
    names = (f"users-{number}" for number in itertools.count())
    values, ids = random_rows(rows, DIM), np.arange(0, rows, SHARE)

    def measure(is_forgotten: bool, erases: bool) -> Cost:
        def act() -> None:
            if is_forgotten:
                cluster.forget(table.name, ids)
            else:
                table.remove(ids)
            if erases and is_forgotten:
                cluster.erase(folder.as_uri())
            elif erases:
                cluster.checkpoint(folder.as_uri(), "after", base=True)
                cluster.delete_checkpoint(folder.as_uri(), "before")

        with one_node() as cluster, scratch() as folder:
            table = table_of(cluster, next(names), values)
            cluster.checkpoint(folder.as_uri(), "before")
            return cost_of(act, cluster)

    yield Pair("forget", partial(measure, True, False), "remove", partial(measure, False, False))
    yield Pair("forget and erase", partial(measure, True, True), "remove and a base", partial(measure, False, True))

    def step(cluster: es.LocalCluster, is_resident: bool) -> Cost:
        batches = list(torch.randint(rows, (1 + STEPS, IDS)))
        model = nn.Embedding(rows, DIM, device="meta")
        with est.Run(cluster, "ranker", model, RULE, resident=is_resident, if_lost="continue", fresh=True) as run:

            def train(count: int) -> None:
                for batch in itertools.islice(rest, count):
                    learn(run.model, run.optimizer, batch)

            rest = iter(run.batches(batches))
            train(1)
            return cost_of(partial(train, STEPS + 1), cluster).over(STEPS)

    with warm_cluster() as ours, warm_cluster() as theirs:
        for cluster in (ours, theirs):
            step(cluster, True)
        for some in np.array_split(ids, REQUESTS):
            ours.forget("ranker", some)
        for name, is_resident in (("step after forget", True), ("stepwise step after forget", False)):
            yield Pair(name, partial(step, ours, is_resident), "without it", partial(step, theirs, is_resident))


def releases(rows: int) -> Iterator[Pair]:
    """A rollback of a store that `es.follow` feeds."""
    names = (f"v{number}" for number in itertools.count())

    def follow(token: str | None) -> str:
        return [change.token for change in es.follow(url, token, once=True, channel="production")][-1]

    with warm_cluster() as cluster, scratch() as folder:
        url, model = folder.as_uri(), nn.Embedding(rows, DIM)
        for stage in ("first", "second"):
            with est.Run(cluster, "ranker", nn.Embedding(rows, DIM), RULE, stage=stage) as run:
                for batch in run.batches([torch.arange(0, rows, SHARE)]):
                    learn(run.model, run.optimizer, batch)
            cluster.checkpoint(url, f"of-{stage}")
            cluster.release(url, stage, run="ranker", checkpoint=f"of-{stage}")
        ours = once(lambda: cluster.release(url, next(names), run="ranker", checkpoint="of-second"), cluster)
        yield Pair("release", ours, "torch.save", once(lambda: torch.save(model.state_dict(), folder / "model")))
        cluster.set_channel(url, "production", "second")
        token = follow(None)
        cluster.set_channel(url, "production", "first", expect="second")
        yield Pair("rollback", once(partial(follow, token)), "a new copy", once(partial(follow, None)))


CASES = {
    "forgetting": Case(forgetting, (50_000, 500_000), "rows"),
    "releases": Case(releases, (50_000, 500_000), "rows"),
}
