"""The cases of `make bench-wide` for a large catalogue of items. Each alternative works on a local tensor."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import torch
from torch import nn
from torch.nn import functional
from wide_meter import RULE, Case, Cost, Pair, cost_of, looped, once, scratch
from wide_models import warm_cluster

import evershard as es
import evershard.torch as est

DIM, QUERIES, IDS, STEPS = 64, 64, 1024, 20


def learn(model: nn.Module, optimizer: torch.optim.Optimizer, ids: torch.Tensor) -> None:
    model(ids).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def reductions(rows: int) -> Iterator[Pair]:
    """The table has four times the bytes of ``max_pull_bytes``."""
    plain, queries, targets = nn.Embedding(rows, DIM), torch.randn(QUERIES, DIM), torch.randint(rows, (QUERIES,))
    local = plain.weight.detach()
    operations: dict[str, Callable[[torch.Tensor], object]] = {
        "row norms": lambda weight: weight.norm(dim=1),
        "isnan().any()": lambda weight: weight.isnan().any(),
        "mean row": lambda weight: weight.mean(0),
        "topk of all scores": lambda weight: (queries @ weight.T).topk(10),
    }

    def local_ranks() -> torch.Tensor:
        scores = queries @ local.T
        return (scores > scores.gather(1, targets[:, None])).sum(1)

    with warm_cluster() as cluster:
        module = est.convert(copy.deepcopy(plain), cluster, RULE, max_pull_bytes=rows * DIM)
        for name, operation in operations.items():
            ours = once(partial(operation, module.weight.detach()), cluster)
            yield Pair(name, ours, "PyTorch", looped(partial(operation, local)))
        yield Pair("rank", once(partial(module.table.rank, queries, targets), cluster), "PyTorch", looped(local_ranks))
        unwritten = est.convert(nn.Embedding(rows, DIM, device="meta"), cluster, RULE, name="unwritten").table
        ours = once(partial(unwritten.top_k, queries, 10), cluster)
        yield Pair("top_k of unwritten rows", ours, "PyTorch", looped(partial(operations["topk of all scores"], local)))


def negatives(rows: int) -> Iterator[Pair]:
    """An unbounded table, of which each row was trained."""
    known = torch.randint(1 << 62, (rows,))
    counts, places = torch.ones(rows), torch.randint(rows, (IDS,))
    with warm_cluster() as cluster:
        module = est.convert(nn.Embedding(1, DIM), cluster, RULE, unbounded=True)
        optimizer = est.Optimizer(module)
        for ids in known.split(1 << 16):
            learn(module, optimizer, ids)

        def first_draw() -> None:
            module.table.remove([-1])
            est.sample_ids(module, IDS)

        draw = partial(est.sample_ids, module, IDS, by="frequency")
        yield Pair("first sample_ids", once(first_draw, cluster), "torch.unique", once(known.unique))
        ours = looped(draw, cluster)
        yield Pair("sample_ids", ours, "multinomial", looped(lambda: known[counts.multinomial(IDS, True)]))
        ours = looped(partial(est.frequencies, module, known[places]), cluster)
        yield Pair("frequencies", ours, "a buffer of counts", looped(lambda: counts[places] / counts.sum()))
        plain, asked = est.materialize(module).eval(), torch.cat([known[places], places])
        with torch.no_grad():
            ours = looped(partial(module.eval(), asked), cluster)
            yield Pair("evaluation of new ids", ours, "its materialized copy", looped(partial(plain, asked)))


def writes(rows: int) -> Iterator[Pair]:
    """Each step normalizes the rows of its batch."""
    names = (f"writes-{number}" for number in itertools.count())
    batches = list(torch.randint(rows, (1 + STEPS, IDS)))

    def train(model: nn.Module, optimizer: torch.optim.Optimizer, some: Iterable[torch.Tensor], is_late: bool) -> None:
        for ids in some:
            if is_late:
                learn(model, optimizer, ids)
            model.weight.data[ids] = functional.normalize(model.weight.data[ids])
            if not is_late:
                learn(model, optimizer, ids)

    def in_run(is_late: bool) -> Cost:
        with est.Run(cluster, next(names), nn.Embedding(rows, DIM, device="meta"), RULE) as run:
            rest = iter(run.batches(batches))
            train(run.module, run.optimizer, itertools.islice(rest, 1), is_late)
            return cost_of(partial(train, run.module, run.optimizer, rest, is_late), cluster).over(STEPS)

    def in_pytorch() -> Cost:
        optimizer = torch.optim.Adagrad(plain.parameters())
        return cost_of(partial(train, plain, optimizer, batches[1:], True)).over(STEPS)

    plain = nn.Embedding(rows, DIM, sparse=True)
    with warm_cluster() as cluster:
        yield Pair("step after a write", partial(in_run, False), "PyTorch", in_pytorch)
        yield Pair("step and a write", partial(in_run, True), "PyTorch", in_pytorch)


def more_rows(rows: int) -> Iterator[Pair]:
    """A stage adds a tenth, at the mean of the stored rows."""
    names = (f"grown-{number}" for number in itertools.count())

    def at_the_mean(stored: torch.Tensor, initial: torch.Tensor) -> torch.Tensor:
        initial[: len(stored)] = stored
        initial[len(stored) :] = stored.mean(0)
        return initial

    def stage(cluster: es.Cluster, name: str, count: int) -> None:
        with est.Run(cluster, name, nn.Embedding(count, DIM), RULE, stage=str(count), migrate={"": at_the_mean}) as run:
            for ids in run.batches([torch.arange(8)]):
                learn(run.model, run.optimizer, ids)

    def in_run() -> Cost:
        with warm_cluster() as cluster:
            stage(cluster, name := next(names), rows)
            return cost_of(partial(stage, cluster, name, rows + rows // 10), cluster)

    def in_files() -> None:
        initial = nn.Embedding(rows + rows // 10, DIM).weight.detach()
        torch.save(at_the_mean(torch.load(folder / "stored"), initial), folder / "grown")

    with scratch() as folder:
        torch.save(torch.randn(rows, DIM), folder / "stored")
        yield Pair("stage with more rows", in_run, "torch.load and torch.save", once(in_files))


CASES = {
    "reductions": Case(reductions, (50_000, 500_000), "rows"),
    "negatives": Case(negatives, (50_000, 500_000), "rows"),
    "weight-writes": Case(writes, (50_000, 500_000), "rows"),
    "more-rows": Case(more_rows, (50_000, 500_000), "rows"),
}
