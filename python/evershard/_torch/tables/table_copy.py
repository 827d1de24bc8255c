"""Loads a table of a checkpoint into an open table, of any name. A restore replaces the table of the same name."""

from __future__ import annotations

import tempfile
import warnings
from typing import Any

from evershard import ctl
from evershard._torch.tables.rules import has_state
from evershard.errors import StateWarning
from evershard.tensor import Tensor


def copy_table(url: str, checkpoint: str, namespace: str, source: str, table: Any) -> None:
    """Replaces the table's rows and optimizer state, through files in ``TMPDIR``. This is not atomic."""
    cluster = table.cluster
    with tempfile.TemporaryDirectory(prefix="evershard-") as directory:
        options = (f"--from={url}", f"--out={directory}", "--format=safetensors", "--with-slots", f"--table={source}")
        exported = ctl.run(cluster, "checkpoint", "export", *options, "--", checkpoint, namespace=namespace)
        load = ("table", "import", directory, f"--table={table.name}", f"--array={source}", "--yes")
        is_tensor = isinstance(table, Tensor)
        has_rows = is_tensor or exported["tables"][0]["rows"]
        if not is_tensor:
            if has_rows:
                # Rows that do not fit must leave the table as it is.
                ctl.run(cluster, *load, "--dry-run")
            table.clear()
        if has_rows and not ctl.run(cluster, *load)["optimizer_state"] and has_state(table):
            warnings.warn(
                f"table {table.name!r} has the rows of {source!r} but not their optimizer state: give both the same "
                "kind of optimizer",
                StateWarning,
                stacklevel=1,
            )
