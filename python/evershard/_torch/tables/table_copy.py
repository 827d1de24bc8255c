"""Loads a table of a checkpoint into an open table, of any name. A restore replaces the table of the same name."""

from __future__ import annotations

import tempfile
from typing import Any

from evershard import ctl
from evershard._torch.tables.rules import has_state
from evershard.tensor import Tensor


def copy_table(url: str, checkpoint: str, namespace: str, source: str, table: Any, needed_rows: float) -> None:
    """Replaces the table's rows and optimizer state, through files in ``TMPDIR``. This is not atomic.

    The source must have `needed_rows`, which is 0 if both tables give other rows the same initial values.
    """
    cluster = table.cluster
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        options = (f"--from={url}", f"--out={directory}", "--format=safetensors", "--with-slots", f"--table={source}")
        exported = ctl.run(cluster, "checkpoint", "export", *options, "--", checkpoint, namespace=namespace)
        load = ("table", "import", directory, f"--table={table.name}", f"--array={source}", "--yes")
        is_tensor = isinstance(table, Tensor)
        rows = 1 if is_tensor else exported["tables"][0]["rows"]
        if rows < needed_rows:
            raise ValueError(
                f"the rows that {source!r} never trained have other initial values in {table.name!r}: give both models "
                "the same name and seed, in different namespaces"
            )
        # Rows that do not fit must leave the table as it is.
        if rows and not ctl.run(cluster, *load, "--dry-run")["optimizer_state"] and has_state(table):
            raise ValueError(
                f"table {table.name!r} cannot take the optimizer state of {source!r}: give both the same kind of "
                "optimizer"
            )
        if not is_tensor:
            table.clear()
        if rows:
            ctl.run(cluster, *load)
