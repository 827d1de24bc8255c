"""Reads the rows of tables from a server-side checkpoint, without their cluster."""

from __future__ import annotations

import contextlib
import json
import secrets
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from evershard import ctl
from evershard._torch.tables import upload
from evershard._torch.tables.keyed_rows import KeyedRows
from evershard.errors import EvershardError
from evershard.local import local


class Place(NamedTuple):
    url: str
    namespace: str
    checkpoint: str


@contextlib.contextmanager
def exporting(tables: Iterable[tuple[Place, str]]) -> Iterator[dict[tuple[Place, str], KeyedRows]]:
    """Exports the tables to ``TMPDIR``, with one pass over each checkpoint. The arrays map those files."""
    wanted, found = sorted(set(tables)), {}
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        for at, place in enumerate({place for place, _ in wanted}):
            names = [name for of, name in wanted if of == place]
            path = _export(place, names, Path(directory, str(at)))
            for name in names:
                found[place, name] = KeyedRows(_map(path, f"{name}.ids", "<u8"), _map(path, f"{name}.vectors", "<f4"))
        yield found


def as_weight(place: Place, table: str, exported: KeyedRows, size: int) -> torch.Tensor:
    """The first `size` rows. Only a server can compute those that were never written, so they need a temporary one."""
    if np.count_nonzero(exported.ids < size) < size:
        with local(nodes=1, shards=1, durability="memory", namespace=f"load-{secrets.token_hex(8)}") as cluster:
            cluster.restore(place.url, place.checkpoint, tables=[table], from_namespace=place.namespace)
            return upload.read_rows(cluster.table(table), size)
    weight = np.empty((size, exported.rows.shape[1]), np.float32)
    for chunk in upload.chunks(*exported.rows.shape):
        ids = exported.ids[chunk]
        weight[ids[ids < size]] = exported.rows[chunk][ids < size]
    return torch.from_numpy(weight)


def _export(place: Place, names: list[str], directory: Path) -> Path:
    words = [f"--namespace={place.namespace}", "checkpoint", "export", f"--from={place.url}", f"--out={directory}"]
    words += ["--format=safetensors", f"--file-bytes={1 << 62}", *(f"--table={name}" for name in names)]
    try:
        with ctl.reading([*words, "--", place.checkpoint], "", ctl.TIMEOUT_SECONDS) as output:
            while output.line():
                pass
    except ctl.Failed as failed:
        kind: type[EvershardError] = type(failed.error)
        raise kind(
            f"cannot read the rows of {names} from checkpoint {place.checkpoint!r} at {place.url}. This process needs "
            f"access to it, and it is deleted when Lightning removes the original file: {failed.error}"
        ) from None
    return next(directory.glob("*.safetensors"))


def _map(path: Path, key: str, dtype: str) -> np.ndarray:
    """One tensor of a safetensors file."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        entry = json.loads(file.read(length))[key]
    shape, start = tuple(entry["shape"]), 8 + length + entry["data_offsets"][0]
    return np.memmap(path, dtype, "r", start, shape) if shape[0] else np.empty(shape, dtype)
