"""The shape of a training job and of its cluster, as given by `--job KEY=VALUE...`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from cli import UsageError

#: State floats per weight and per row.
OPTIMIZERS = {"sgd": (0, 0), "rowwise-adagrad": (0, 1), "adagrad": (1, 0), "adam": (2, 0)}
#: A row's memory beyond its floats, at most.
ROW_OVERHEAD_BYTES = 32
#: The keys on which the slices' CPU times depend. The others describe the cluster.
LOAD_KEYS = ("rows", "tables", "dim", "optimizer", "ranks", "batch", "zipf", "mode", "sums", "shards")


def number(default: float, least: float, most: float, meaning: str) -> Any:
    return field(default=default, metadata={"range": (least, most), "meaning": meaning})


def choice(default: str, choices: Sequence[str], meaning: str) -> Any:
    return field(default=default, metadata={"choices": choices, "meaning": meaning})


@dataclass(frozen=True)
class Job:
    """The defaults are 2 TB of rows on 32 nodes."""

    rows: int = number(3_700_000_000, 1, 1e15, "rows of all tables, which are equally large")
    tables: int = number(26, 1, 4096, "tables that every step uses")
    dim: int = number(64, 1, 65536, "float32 weights per row")
    optimizer: str = choice("adagrad", list(OPTIMIZERS), "the tables' optimizer")
    ranks: int = number(256, 1, 4096, "workers")
    batch: int = number(4096, 1, 1e7, "ids per table, rank and step, with repeats")
    zipf: float = number(1.05, 0, 4, "exponent of the ids' skew; 0 is uniform")
    mode: str = choice("sharded", ["bsp", "sharded", "plain"], "sharded is BSP in which one rank pushes each row")
    sums: str = choice("f32", ["f32", "bf16"], "how a BSP job logs its sums")
    shards: int = number(128, 1, 4096, "shards")
    overlap: str = choice("no", ["no", "yes"], "whether a BSP step commits behind the next computation")
    compute_ms: float = number(0, 0, 1e5, "the model's computation per step, on an accelerator")
    replicas: int = number(3, 1, 15, "replicas per shard")
    nodes: int = number(32, 1, 4096, "servers")
    cores: int = number(32, 1, 4096, "cores per node")
    network_gbit: float = number(25, 0.001, 1e4, "Gbit/s of a node, in each direction")
    rank_gbit: float = number(25, 0.001, 1e4, "Gbit/s of one rank: its share of its host's link")
    rtt_ms: float = number(0.1, 0, 1e4, "round-trip time")
    disk_gb: float = number(2000, 1, 1e7, "size of a node's disk")
    disk_mb_per_s: float = number(2000, 1, 1e6, "its sustained write rate")
    disk_reads_per_s: float = number(500_000, 1, 1e9, "its rate of random reads of 4 KiB")
    memory_gb: float = number(0, 0, 1e6, "a node's memory_budget; 0 keeps all rows in memory")
    restart_seconds: int = number(0, 0, 3600, "the server setting; 0 if it is not set")
    checkpoint_mb_per_s: float = number(105, 1, 1e6, "the server setting checkpoint_bytes_per_second")

    def __post_init__(self) -> None:
        for key in fields(self):
            value, choices = getattr(self, key.name), key.metadata.get("choices")
            if choices and value not in choices:
                raise UsageError(f"--job {key.name}={value}: choose from {', '.join(choices)}")
            if not choices and not key.metadata["range"][0] <= value <= key.metadata["range"][1]:
                least, most = key.metadata["range"]
                raise UsageError(f"--job {key.name}={value}: expected a number from {least:g} to {most:g}")
        if self.replicas > self.nodes:
            raise UsageError(f"--job replicas={self.replicas} needs as many nodes, but nodes={self.nodes}")
        if self.rows < self.tables * self.shards:
            raise UsageError(f"--job rows={self.rows} is less than one row per table and shard: it counts all tables")
        if self.tables * self.shards > 1 << 20:
            raise UsageError(f"--job tables={self.tables} shards={self.shards}: their product is limited to {1 << 20}")
        if self.sums != "f32" and not self.is_bsp:
            raise UsageError(f"--job sums={self.sums} needs mode=bsp or mode=sharded: a plain job has no sums")
        if self.overlaps and not self.is_bsp:
            raise UsageError("--job overlap=yes needs mode=bsp or mode=sharded")

    @property
    def overlaps(self) -> bool:
        return self.overlap == "yes"

    @property
    def is_bsp(self) -> bool:
        return self.mode != "plain"

    @property
    def table_rows(self) -> int:
        return self.rows // self.tables

    @property
    def row_bytes(self) -> int:
        """On one replica, with the optimizer's state."""
        per_weight, per_row = OPTIMIZERS[self.optimizer]
        return 4 * (self.dim * (1 + per_weight) + per_row) + ROW_OVERHEAD_BYTES

    def load(self) -> dict[str, object]:
        return {key: getattr(self, key) for key in LOAD_KEYS}

    def changed(self, words: Sequence[str]) -> Job:
        """A copy with these `KEY=VALUE` words applied."""
        types, changes = {key.name: key.type for key in fields(self)}, {}
        for word in words:
            key, _, text = word.partition("=")
            if key not in types:
                raise UsageError(f"--job {word}: expected KEY=VALUE, with a key from {', '.join(types)}")
            if key in changes:
                raise UsageError(f"--job {word}: {key} is given twice")
            changes[key] = parse_value(word, text, str(types[key]))
        return replace(self, **changes)


def parse_value(word: str, text: str, kind: str) -> Any:
    if kind == "str":
        return text
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not math.isfinite(value) or (kind == "int" and not value.is_integer()):
        raise UsageError(f"--job {word}: expected a {'whole ' if kind == 'int' else ''}number, such as 4096 or 3.7e9")
    return int(value) if kind == "int" else value


def words_of(values: dict[str, object]) -> str:
    return " ".join(f"{key}={value}" for key, value in values.items())


def keys_help() -> str:
    def describe(name: str, default: object, about: Any) -> str:
        choices = f" ({', '.join(about['choices'])})" if "choices" in about else ""
        return f"  {f'{name}={default}':<21}{about['meaning']}{choices}"

    return "\n".join(describe(key.name, key.default, key.metadata) for key in fields(Job))
