"""What a trainer's checkpoint file records of a table whose rows it lacks.

The table's ``_extra_state`` gets the key ``rows``, which is a stored format:

* ``run``: the id of the run;
* ``version``: equal in two files of a run only if the table has not changed between them. It may be None;
* ``size``: the module's ``num_embeddings``;
* ``place``: the server-side checkpoint that has the rows, or None.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import nn

from evershard._torch.layers.state import decode, names_table
from evershard._torch.tables import checkpoint_rows, made_up

REMEDY = "pass checkpoints=es.CheckpointEvery(url, seconds=600) to run_trainer(), with a URL that all hosts reach"


class Reference(NamedTuple):
    """One such record, with the module that is about to load it."""

    module: Any
    prefix: str
    record: dict[str, Any]

    @property
    def source(self) -> tuple[checkpoint_rows.Place, str]:
        """The checkpoint and the table's name in it. Raises RuntimeError if the module cannot get its rows there."""
        table, rows, module = self.record["table"], self.record["rows"], self.module
        saved, own = (rows["size"], self.record["dim"]), (module.num_embeddings, module.embedding_dim)
        if rows["place"] is None:
            raise RuntimeError(
                f"this file has the layers of its step, but the rows of table {table!r} were not saved with it: "
                f"{REMEDY}. evershard.torch.load() reads the run's last step"
            )
        if saved[0] is None and own[0] is not None:
            url, namespace, checkpoint = rows["place"]
            raise RuntimeError(
                f"table {table!r} is unbounded, so {self.prefix}weight cannot hold it: use evershard.torch.load("
                f"{url!r}, run_name, model, checkpoint={checkpoint!r}, namespace={namespace!r})"
            )
        if saved != own:
            raise RuntimeError(f"size mismatch for {self.prefix}weight: the state has {saved}, the module {own}")
        return checkpoint_rows.Place(*rows["place"]), table


def references(model: nn.Module, state: Any) -> list[Reference]:
    """Those of a state that `model` loads. Rows that the caller has added take precedence, unless they are made up."""
    found = []
    for key in state if isinstance(state, Mapping) else ():
        if isinstance(key, str) and key.endswith("_extra_state"):
            prefix = key.removesuffix("_extra_state")
            # The load itself reports a missing module or a corrupt entry.
            with contextlib.suppress(AttributeError, ValueError):
                module = model.get_submodule(prefix[:-1])
                if hasattr(module, "embedding_dim") and prefix + "weight" not in state:
                    record = decode(state[key])
                    found += [Reference(module, prefix, record)] if names_table(record) and "rows" in record else []
        elif isinstance(key, str) and key.endswith("weight") and (origin := made_up.find(state[key], "")) is not None:
            prefix = key.removesuffix("weight")
            with contextlib.suppress(AttributeError):
                module = model.get_submodule(prefix[:-1])
                if origin.is_certain and "rows" in origin.record and hasattr(module, "weight_handle"):
                    found.append(Reference(module, prefix, origin.record))
    return found
