"""Online learning: train on a stream of ratings, and serve the model from a second cluster.

    .venv/bin/python examples/online.py

MovieLens 100k is replayed in time order into a directory, which two workers read as a stream. Their job writes a
checkpoint whenever the last one is done, and `evershardctl checkpoint follow` applies each to the serving cluster.
A worker and a training server are killed on the way.

Each rating is predicted from the serving cluster before it enters the stream. The chart compares that AUC with the
one of a copy that was frozen early, and shows how far serving is behind the stream.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import common
import numpy as np
import torch
from torch import nn

import evershard as es
import evershard.torch as est
from evershard.demo import data
from evershard.local import find_binary

DIM, WORKERS, PARTITIONS, PERIODS = 16, 2, 4, 20
#: Ratings that are predicted and written at once.
CHUNK = 100
#: The periods at whose start these happen.
FREEZE, KILL_WORKER, KILL_SERVER = 4, 8, 14
WAIT_SECONDS = 120
RULE = es.Adagrad(lr=0.3, initial_accumulator=1.0)
TABLES: dict[str, Any] = {"unbounded": True, "initializer": es.Normal(std=0.05)}


class Model(nn.Module):
    """Matrix factorization: will this person give this film 4 or 5 stars? The last column of a row is its bias."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = nn.Embedding(1, DIM + 1), nn.Embedding(1, DIM + 1)
        self.offset = nn.Parameter(torch.tensor(0.2))

    def forward(self, user: torch.Tensor, item: torch.Tensor) -> torch.Tensor:
        users, items = self.users(user), self.items(item)
        return self.offset + users[:, -1] + items[:, -1] + (users[:, :-1] * items[:, :-1]).sum(1)


def on_cluster(cluster: es.Cluster, trains: bool) -> Any:
    """The model under the names that est.Run gives it. This creates it for the first checkpoint, or opens a copy."""
    rule = RULE if trains else None
    model = est.convert(Model(), cluster, rule, name="online", if_exists="resume", **TABLES)
    est.DenseParameters(model, cluster, "online.dense", optimizer=rule).pull()
    return model.train(trains)


def work(rank: int, say: Callable[[str], None], _stop: Any, endpoints: list[str], directory: Path) -> None:
    """A worker. A replacement runs the same code, and continues at the offsets of the last step."""
    files = es.Files(directory / "ratings", json.loads)
    stream = es.Stream(files, 256, max_wait=0.1, collate=lambda events: tuple(torch.tensor(events).T))
    schedule = es.CheckpointEvery((directory / "checkpoints").as_uri(), steps=1, keep_last=3)
    job: dict[str, Any] = {"rank": rank, "workers": WORKERS, "lease": common.LEASE_S, "checkpoints": schedule}
    with es.connect(endpoints) as cluster:
        model = Model()
        model.counts = counts = est.Embedding(table=cluster.table("counts"))
        # dense= puts the offset on the servers too, so that it reaches the serving cluster.
        with est.Run(
            cluster, "online", model, RULE, dense=RULE, convert=TABLES, distributed=False, directory=directory, **job
        ) as run:
            say("ready")
            for user, item, stars in run.batches(stream):
                logits, likes = run.model(user, item), (stars >= 4).float()
                loss = nn.functional.binary_cross_entropy_with_logits(logits, likes, reduction="sum")
                # The second term adds 1 to row 0 for each rating, which shows how many were trained.
                (loss - counts(torch.zeros_like(user)).sum()).backward()
                run.optimizer.step()
                run.optimizer.zero_grad()


def trained(cluster: es.Cluster) -> int:
    return int(cluster.table("counts").pull([0])[0][0])


def recommend(model: Any, user: int, seen: np.ndarray) -> list[int]:
    """The best three films that the person has not rated. The serving cluster does the search."""
    query = model.users.table.pull(user)
    query[-1] = 1  # Selects the films' biases.
    films, scores = model.items.table.top_k(query, 3, exclude=seen)
    return [int(film) for film in films[~np.isnan(scores)]]


def wait_until(condition: Callable[[], object], what: str, check: Callable[[], None]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        check()
        if time.monotonic() > deadline:
            raise SystemExit(f"waited {WAIT_SECONDS} s for {what}")
        time.sleep(0.1)


@contextlib.contextmanager
def following(serving: es.Cluster, directory: Path) -> Iterator[Callable[[], None]]:
    """Runs the follower during the block. Yields a function that raises if it has failed."""
    command = [str(Path(find_binary()).with_name("evershardctl")), "--endpoints", ",".join(serving.endpoints)]
    command += ["checkpoint", "follow", "--from", (directory / "checkpoints").as_uri()]
    log = directory / "follower.log"
    with log.open("w") as messages, subprocess.Popen(command, stderr=messages) as process:

        def check() -> None:
            if process.poll() is not None:
                raise SystemExit(f"the follower has ended: {log.read_text()[-500:]}")

        try:
            wait_until(lambda: "at first" in log.read_text(), "the first copy", check)
            yield check
        finally:
            process.kill()


class Period(NamedTuple):
    """One point of the chart."""

    ratings: int
    online_AUC: float
    frozen_AUC: float | None
    #: The most ratings that were in the stream and not in the served model.
    behind: int


def append(directory: Path, ratings: np.ndarray) -> None:
    for partition in range(PARTITIONS):
        with (directory / "ratings" / f"{partition}.jsonl").open("a") as file:
            file.writelines(f"{json.dumps(one[:3])}\n" for one in ratings.tolist() if one[0] % PARTITIONS == partition)


@torch.no_grad()
def replay(
    ratings: np.ndarray, rate: float, directory: Path, serving: es.Cluster, before_period: Callable[[int], None]
) -> list[Period]:
    """Predicts the ratings and writes them to the stream, at `rate` per second."""
    model, frozen, periods = on_cluster(serving, trains=False), None, []
    report = common.Report(ratings=",d", online_AUC=".3f", frozen_AUC=".3f", behind=",d", user="d", top_films=">16")
    began, written, scores = time.monotonic(), 0, np.zeros((2, len(ratings)))
    likes = ratings[:, 2] >= 4
    for number, period in enumerate(np.array_split(ratings, PERIODS)):
        before_period(number)
        if number == FREEZE:
            frozen = est.materialize(model)
        first, behind = written, 0
        for chunk in np.split(period, range(CHUNK, len(period), CHUNK)):
            time.sleep(max(0, began + written / rate - time.monotonic()))
            for row, one in zip(scores, filter(None, (model, frozen))):
                row[written : written + len(chunk)] = one(torch.tensor(chunk[:, 0]), torch.tensor(chunk[:, 1])).numpy()
            behind = max(behind, written - trained(serving))
            append(directory, chunk)
            written += len(chunk)
        online_auc, frozen_auc = (common.auc(likes[first:written], row[first:written]) for row in scores)
        periods.append(Period(written, online_auc, frozen_auc if frozen else None, behind))
        user, past = int(period[0, 0]), ratings[:written]
        films = recommend(model, user, past[past[:, 0] == user, 1])
        report.line(**periods[-1]._asdict(), user=user, top_films=" ".join(map(str, films)))
    first = periods[FREEZE - 1].ratings
    online_auc, frozen_auc = (common.auc(likes[first:], row[first:]) for row in scores)
    print(f"\nAUC after the freeze: online {online_auc:.3f}, frozen {frozen_auc:.3f}")
    return periods


def draw(periods: list[Period], path: Path) -> None:
    """Writes an SVG file with two panels."""
    ratings, online, frozen, behind = np.array(periods, float).T
    xs = 60 + 700 * ratings / ratings[-1]
    size, font = 'width="800" height="560"', 'font-family="sans-serif" font-size="12"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} {font}>', f'<rect {size} fill="white"/>']

    def text(x: float, y: float, content: str, colour: str = "black", anchor: str = "middle") -> None:
        parts.append(f'<text x="{x:.0f}" y="{y:.0f}" fill="{colour}" text-anchor="{anchor}">{content}</text>')

    def line(points: Iterable[tuple[float, float]], colour: str, width: int = 1) -> None:
        joined = " ".join(f"{x:.0f},{y:.0f}" for x, y in points if np.isfinite(y))
        parts.append(f'<polyline points="{joined}" fill="none" stroke="{colour}" stroke-width="{width}"/>')

    panels = [
        (260, ".2f", 0.5, {"AUC from the serving cluster": online, "AUC of the frozen model": frozen}),
        (510, ",.0f", 0.0, {"most ratings not yet served": behind}),
    ]
    for bottom, form, floor, series in panels:
        values = np.append(list(series.values()), floor)
        low, span = np.nanmin(values), np.nanmax(values) - np.nanmin(values) or 1
        for share in (0, 0.25, 0.5, 0.75, 1):
            line([(60, bottom - 200 * share), (760, bottom - 200 * share)], "gainsboro")
            text(54, bottom - 200 * share + 4, format(low + share * span, form), anchor="end")
        for left, colour, (label, ys) in zip((60, 260), ("steelblue", "gray"), series.items()):
            line(zip(xs, bottom - 200 * (ys - low) / span), colour, 2)
            text(left, bottom - 212, label, colour, "start")
    for period, label in ((FREEZE, "freeze"), (KILL_WORKER, "worker killed"), (KILL_SERVER, "server killed")):
        for bottom, *_ in panels:
            line([(xs[period - 1], bottom - 200), (xs[period - 1], bottom)], "firebrick")
        text(xs[period - 1], 276, label, "firebrick")
    for x, count in zip(xs[3::4], ratings[3::4]):
        text(x, 526, f"{count:,.0f}")
    text(410, 548, "ratings, in time order")
    path.write_text("\n".join([*parts, "</svg>\n"]))


def run(ratings: np.ndarray, rate: float, directory: Path) -> list[Period]:
    print("Starting 3 training servers and 1 serving server on this machine", flush=True)
    with contextlib.closing(es.local(3, 4)) as training, es.local(1, 2) as serving:
        (directory / "ratings").mkdir()
        append(directory, ratings[:0])
        on_cluster(training, trains=True)
        training.create_table("counts", 1, es.SGD(lr=1.0), es.Zeros())
        training.checkpoint((directory / "checkpoints").as_uri(), "first")
        with (
            following(serving, directory) as check_follower,
            common.Workers(WORKERS, work, training.endpoints, directory) as workers,
        ):

            def check() -> None:
                check_follower()
                workers.running()

            def before_period(number: int) -> None:
                check()
                if number == KILL_WORKER:
                    print(f"  {workers.replace(0)}")
                if number == KILL_SERVER:
                    print(f"  {common.kill_busiest(training)}")

            try:
                for _ in range(WORKERS):
                    wait_until(lambda: workers.message(0), "the workers", check)
                periods = replay(ratings, rate, directory, serving, before_period)
                wait_until(lambda: trained(serving) >= len(ratings), "the last ratings", check)
            finally:
                workers.kill()
        print(f"{len(ratings):,} ratings were written, {trained(training):,} trained and {trained(serving):,} served")
    return periods


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ratings", type=int, default=100_000, help="replay only the first ones (default: all)")
    parser.add_argument("--rate", type=float, default=1500, help="ratings per second (default 1500)")
    parser.add_argument("--chart", type=Path, default="online.svg", help="the file to draw (default online.svg)")
    options = parser.parse_args()
    if options.ratings < PERIODS * CHUNK or not options.rate > 0:
        parser.error(f"--ratings must be at least {PERIODS * CHUNK}, and --rate above 0")
    with tempfile.TemporaryDirectory() as directory:
        periods = run(data.history()[: options.ratings], options.rate, Path(directory))
    draw(periods, options.chart)
    print(f"the chart is in {options.chart}")


if __name__ == "__main__":
    common.run(main)
