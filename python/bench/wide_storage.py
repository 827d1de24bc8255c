"""The cases of `make bench-wide` for files, checkpoints, forks, the admin's tools and local clusters."""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
import time
import urllib.request
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import monitor
import numpy as np
import system_evershard as system
import torch
from numpy.typing import NDArray
from wide_meter import (
    RULE,
    Action,
    Case,
    Cost,
    Pair,
    Side,
    cost_of,
    looped,
    once,
    one_node,
    random_rows,
    scratch,
    table_of,
)
from wide_models import RUN, Ranker, one_step_script, warm_cluster

import evershard as es
from evershard import ctl
from evershard.local import find_binary

IDLE_SECONDS = 1.0
Rows = NDArray[np.float32]


def formats() -> dict[str, tuple[Callable[[Path, Rows], object], Callable[[Path], Rows]]]:
    """How a library writes and reads each."""
    import pyarrow as pa
    import safetensors.numpy
    from pyarrow import csv, parquet

    def columns(rows: Rows) -> pa.Table:
        return pa.table({f"d{at}": column for at, column in enumerate(rows.T)})

    def vectors(rows: Rows) -> pa.Table:
        return pa.table({"vector": pa.FixedSizeListArray.from_arrays(rows.ravel(), rows.shape[1])})

    def read_parquet(file: Path) -> Rows:
        column = parquet.ParquetFile(file).read()["vector"].combine_chunks()
        return column.flatten().to_numpy().reshape(len(column), -1)

    return {
        "npz": (lambda file, rows: np.savez(file, rows=rows), lambda file: np.load(file)["rows"]),
        "safetensors": (
            lambda file, rows: safetensors.numpy.save_file({"rows": rows}, file),
            lambda file: safetensors.numpy.load_file(file)["rows"],
        ),
        "parquet": (lambda file, rows: parquet.write_table(vectors(rows), file), read_parquet),
        "csv": (
            lambda file, rows: csv.write_csv(columns(rows), file),
            lambda file: np.column_stack([column.to_numpy() for column in csv.read_csv(file).columns]),
        ),
    }


def imports(size: int) -> Iterator[Pair]:
    """``Table.load`` runs ``evershardctl table import``."""
    rows = random_rows(size, 32)

    def by_hand(read: Callable[[Path], Rows], file: Path) -> None:
        table.assign(np.arange(size), read(file))

    with one_node() as cluster, scratch() as folder:
        table = table_of(cluster, "items", rows)
        for name, (write, read) in formats().items():
            write(file := folder / f"items.{name}", rows)
            ours, theirs = partial(table.load, file, row_numbers=True), partial(by_hand, read, file)
            yield Pair(f"import of {name}", once(ours, cluster), "its library and assign", once(theirs, cluster))
        command = [str(Path(find_binary()).with_name("evershardctl")), "--endpoints", cluster.endpoints[0]]
        command += ["--output", "json", "table", "scan", table.name, "--limit", str(size // 10)]
        printing = once(partial(subprocess.check_output, command, stderr=subprocess.PIPE, timeout=300), cluster)
        as_json = once(lambda: json.dumps(rows[: size // 10].tolist()))
        yield Pair("evershardctl table scan of a tenth", printing, "json", as_json)


def on_new_cluster(action: Callable[[es.Cluster], object]) -> Cost:
    with one_node() as cluster:
        return cost_of(partial(action, cluster), cluster)


def checkpoints(size: int) -> Iterator[Pair]:
    """A table of dim 32 with Adagrad. The alternatives that save or restore it handle as many bytes."""
    ids, rows, with_state = np.arange(size), random_rows(size, 32), random_rows(size, 64)
    names = (f"saved-{number}" for number in itertools.count())
    with one_node() as cluster, scratch() as folder:
        table, url = table_of(cluster, "items", rows), (folder / "kept").as_uri()
        table.push(ids, rows)

        def save_full() -> Cost:
            with scratch() as target:
                return cost_of(partial(cluster.checkpoint, target.as_uri(), "full"), cluster)

        def save_changes() -> Cost:
            table.push(ids[::100], rows[::100])
            return cost_of(partial(cluster.checkpoint, url, next(names)), cluster)

        def tool(*words: str) -> Action:
            return partial(ctl.run, cluster, "checkpoint", *words, "--from", url)

        def export(name: str) -> Cost:
            shutil.rmtree(folder / "out", ignore_errors=True)
            return cost_of(tool("export", "base", "--format", name, "--out", str(folder / "out")))

        save = once(partial(np.savez, folder / "plain.npz", ids=ids, rows=with_state))
        load = once(lambda: dict(np.load(folder / "plain.npz")))
        yield Pair("checkpoint", save_full, "np.savez", save)
        cluster.checkpoint(url, "base")
        files = [file for file in (folder / "kept").rglob("*") if file.is_file()]
        read = looped(lambda: [zlib.crc32(file.read_bytes()) for file in files])
        assign = partial(on_new_cluster, lambda new: table_of(new, "items", np.load(folder / "plain.npz")["rows"]))
        restore = partial(on_new_cluster, lambda new: new.restore(url, "base"))
        yield Pair("restore", restore, "np.load and assign", assign)
        follow = partial(on_new_cluster, lambda new: ctl.run(new, "checkpoint", "follow", "--once", "--from", url))
        yield Pair("checkpoint follow", follow, "restore", restore)
        yield Pair("es.follow", once(lambda: list(es.follow(url, once=True))), "np.load", load)
        yield Pair("checkpoint verify", once(tool("verify", "base")), "a CRC of its files", read)
        for name, (write, _) in formats().items():
            if name != "csv":
                theirs = once(partial(write, folder / f"exported.{name}", rows))
                yield Pair(f"export as {name}", partial(export, name), "its library", theirs)
        yield Pair("checkpoint of 1% of the rows", save_changes, "np.savez of all", save)
        yield Pair("checkpoint diff", once(tool("diff", "base", "saved-0")), "a CRC of its files", read)


def run_copies(size: int) -> Iterator[Pair]:
    """A run with one table of dim 32. A stage and a warm start include opening the run, a step and closing it."""

    def widen(stored: torch.Tensor, initial: torch.Tensor) -> torch.Tensor:
        initial[:, : stored.shape[1]] = stored
        return initial

    def on_restored(prepare: Callable[[es.Cluster], Action]) -> Side:
        def measure() -> Cost:
            with one_node() as cluster:
                cluster.restore(url, "first")
                return cost_of(prepare(cluster), cluster)

        return measure

    def script(name: str = RUN, dim: int = 32, **options: object) -> Side:
        return on_restored(lambda cluster: partial(one_step_script, cluster, Ranker(1, size, dim), name, **options))

    with scratch() as folder:
        url = folder.as_uri()
        with warm_cluster() as source:
            one_step_script(source, Ranker(1, size, 32), stage="first")
            source.checkpoint(url, "first")
        restore = partial(on_new_cluster, lambda cluster: cluster.restore(url, "first"))
        sides = {
            "fork": on_restored(lambda cluster: partial(cluster.fork, RUN, "copy")),
            "fork of a checkpoint": on_restored(
                lambda cluster: partial(cluster.fork, RUN, "copy", checkpoint="first", url=url)
            ),
            "stage that widens a table": script(dim=48, stage="second", migrate={"": widen}),
            "stage that changes a table's dtype": script(stage="second", convert={"table_dtype": "bf16"}),
            "rewind": on_restored(lambda cluster: partial(cluster.rewind, RUN, checkpoint="first", url=url)),
            "start_from a run": script(name="copy", start_from=RUN),
            "stage that changes nothing": script(stage="second"),
        }
        for name, side in sides.items():
            yield Pair(name, side, "restore", restore)


def admin_calls(cluster: es.LocalCluster) -> dict[str, Action]:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def open_table() -> None:
        with es.connect(cluster.endpoints) as other:
            other.table("table-0")

    return {
        "connect and open a table": open_table,
        "create and drop a table": lambda: cluster.drop_table(cluster.create_table("brief", 8).name),
        "evershardctl status": partial(ctl.run, cluster, "status"),
        "evershardctl table list": partial(ctl.run, cluster, "table", "list"),
        "/metrics": partial(monitor.metrics_page, cluster.endpoints[0]),
        "dashboard": lambda: direct.open(f"{cluster.dashboard}api/cluster", timeout=30).read(),
    }


def many_tables(size: int) -> Iterator[Pair]:
    with one_node() as full, one_node() as bare:
        for cluster, count in ((full, size), (bare, 1)):
            for number in range(count):
                table_of(cluster, f"table-{number}", random_rows(100, 8))
        theirs = admin_calls(bare)
        for name, call in admin_calls(full).items():
            yield Pair(name, looped(call, full), "with one table", looped(theirs[name], bare))


def idling(size: int) -> Iterator[Pair]:
    """The cluster of ``es.local()`` without arguments, with a connected client."""
    with system.local(3) as cluster:
        tables = [cluster.create_table(f"table-{number}", 8, RULE) for number in range(size)]
        cluster.push_many([(table, np.arange(100), random_rows(100, 8)) for table in tables])
        time.sleep(IDLE_SECONDS)
        rest = once(partial(time.sleep, IDLE_SECONDS), cluster)
        yield Pair("idle", rest, "a busy core", lambda: Cost(1e3 * IDLE_SECONDS))


def closing(size: int) -> Iterator[Pair]:
    """That cluster too, with rows of dim 16."""

    def close(kills_first: bool) -> Cost:
        def end() -> None:
            for node in monitor.nodes(cluster) if kills_first else ():
                cluster.kill_node(node)
            cluster.close()

        with system.local(3) as cluster:
            table_of(cluster, "items", random_rows(size, 16))
            return cost_of(end, cluster)

    yield Pair("close", partial(close, False), "killing the nodes", partial(close, True))


CASES = {
    "import": Case(imports, (10_000, 100_000), "rows"),
    "checkpoints": Case(checkpoints, (20_000, 200_000), "rows"),
    "forks": Case(run_copies, (20_000, 200_000), "rows"),
    "admin": Case(many_tables, (30, 300), "tables"),
    "idle": Case(idling, (10, 100), "tables"),
    "close": Case(closing, (50_000, 500_000), "rows"),
}
