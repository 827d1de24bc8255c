"""Reads the rows of tables from a server-side checkpoint, without their cluster."""

from __future__ import annotations

import contextlib
import functools
import json
import secrets
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, TypedDict

import numpy as np
import torch

from evershard import ctl
from evershard._torch.tables import upload
from evershard._torch.tables.keyed_rows import KeyedRows
from evershard.cluster import Cluster
from evershard.definitions import Constant, Glorot, Initializer, Normal, TruncatedNormal, Uniform, Zeros
from evershard.errors import EvershardError
from evershard.local import local
from evershard.table import Table

_OF_LIGHTNING = "This process needs access to it, and it is deleted when Lightning removes the original file"
#: By the kind that ``evershardctl`` shows.
_INITIALIZERS: dict[str, Callable[..., Initializer]] = {
    "zeros": Zeros,
    "constant": Constant,
    "uniform": Uniform,
    "normal": Normal,
    "truncated_normal": TruncatedNormal,
    "glorot_uniform": Glorot,
    "glorot_normal": functools.partial(Glorot, normal=True),
}


class Definition(TypedDict, total=False):
    """Part of a table's, from ``checkpoint show``. Only a 16-bit table has a `dtype`."""

    dim: int
    dtype: str
    initializer: dict[str, str | float]


class Place(NamedTuple):
    url: str
    namespace: str
    checkpoint: str


@contextlib.contextmanager
def exporting(
    tables: Iterable[tuple[Place, str]], remedy: str = _OF_LIGHTNING
) -> Iterator[dict[tuple[Place, str], KeyedRows]]:
    """Exports the tables to ``TMPDIR``, with one pass over each checkpoint. The arrays map those files."""
    wanted, found = sorted(set(tables)), {}
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        for at, place in enumerate({place for place, _ in wanted}):
            names = [name for of, name in wanted if of == place]
            path = _export(place, names, Path(directory, str(at)), remedy)
            found.update({(place, name): rows for name, rows in _map(path, names)})
        yield found


def is_complete(exported: KeyedRows, size: int) -> bool:
    """Whether the first `size` rows were all written. Only a server can compute the others."""
    return bool(np.count_nonzero(exported.ids < size) == size)


def as_weight(place: Place, table: str, exported: KeyedRows, size: int) -> torch.Tensor:
    """As `assemble`, with a temporary server if one is needed."""
    if is_complete(exported, size):
        return assemble(exported, size, None)
    with local(nodes=1, shards=1, durability="memory", namespace=f"load-{secrets.token_hex(8)}") as cluster:
        words = ("checkpoint", "show", f"--from={place.url}", "--", place.checkpoint)
        shown = ctl.run(cluster, *words, namespace=place.namespace)["tables"]
        (definition,) = (one["definition"] for one in shown if one["name"] == table)
        return assemble(exported, size, empty_table(cluster, table, definition))


def empty_table(cluster: Cluster, name: str, definition: Definition) -> Table:
    """Creates a table without rows, which has the initial values of that definition."""
    options = dict(definition["initializer"])
    initializer = _INITIALIZERS[str(options.pop("kind"))](**options)
    return cluster.create_table(name, definition["dim"], None, initializer, dtype=definition.get("dtype", "f32"))


def assemble(exported: KeyedRows, size: int, empty: Table | None) -> torch.Tensor:
    """The first `size` rows. Unless they are complete, an `empty_table` gives the initial values of the rest."""
    weight = np.empty((size, exported.rows.shape[1]), np.float32)
    is_missing = np.ones(size, bool)
    for ids, rows in exported.pieces():
        if not (is_inside := ids < size).all():
            ids, rows = ids[is_inside], rows[is_inside]
        weight[ids] = rows
        is_missing[ids] = False
    for chunk in upload.chunks(*weight.shape):
        if len(ids := chunk.start + np.flatnonzero(is_missing[chunk])):
            assert empty is not None
            weight[ids] = empty.pull(ids)
    return torch.from_numpy(weight)


def _export(place: Place, names: list[str], directory: Path, remedy: str) -> Path:
    words = [f"--namespace={place.namespace}", "checkpoint", "export", f"--from={place.url}", f"--out={directory}"]
    words += ["--format=safetensors", f"--file-bytes={1 << 62}", *(f"--table={name}" for name in names)]
    try:
        with ctl.reading([*words, "--", place.checkpoint], "", ctl.TIMEOUT_SECONDS) as output:
            while output.line():
                pass
    except ctl.Failed as failed:
        kind: type[EvershardError] = type(failed.error)
        raise kind(
            f"cannot read the rows of {names} from checkpoint {place.checkpoint!r} at {place.url}. {remedy}: "
            f"{failed.error}"
        ) from None
    return next(directory.glob("*.safetensors"))


def _map(path: Path, names: list[str]) -> Iterator[tuple[str, KeyedRows]]:
    """These tables of a safetensors file. Signed ids keep their bits."""
    data = np.asarray(np.memmap(path, np.uint8, "r"))
    start = 8 + int.from_bytes(data[:8].tobytes(), "little")
    entries = json.loads(data[8:start].tobytes())

    def tensor(key: str, dtype: str) -> np.ndarray:
        first, end = entries[key]["data_offsets"]
        return data[start + first : start + end].view(dtype).reshape(entries[key]["shape"])

    for name in names:
        yield name, KeyedRows(tensor(f"{name}.ids", "<u8"), tensor(f"{name}.vectors", "<f4"))
