"""Makes an id without a row read as zeros when an unbounded embedding is evaluated.

A copy of such an embedding has only the rows that exist, so it cannot give another id its initial values. Only training
needs those. With this rule, the trainer, a live reader and every copy score the same model.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from evershard import _many_tables
from evershard._step import residents
from evershard._torch.device import Distinct, upload
from evershard._torch.grad.member import Member
from evershard._torch.pull import ahead, has_result
from evershard.table import Table


def applies(member: Member, is_training: bool) -> bool:
    """Whether a lookup of this embedding reads them as zeros. `is_training` is its mode."""
    if is_training:
        return False
    ((table, handle),) = member.cluster_weights()
    if handle.source.is_bounded:
        return False
    # As in PyTorch, a script may train in eval mode. A run does so only inside its loops.
    takes_gradient = torch.is_grad_enabled() and member.table_optimizer is not None and handle.is_trained
    return not takes_gradient or (member.effective_run() is not None and ahead.engine_of(table.cluster) is None)


def find(lookups: Sequence[Distinct], is_read_next: bool = True) -> None:
    """Sets their `exists`, and leaves the rows that came with it for the next read.

    It precedes the read, so a row that is created in between does not show initial values.
    """
    unknown = [found for found in lookups if found.exists is None]
    for found in unknown:
        _require_last_step(found.table)
        if found.terms:
            found.exists = found.table.pull(found.ids, return_exists=True, **found.terms)[1]
    for cluster in {found.table.cluster for found in unknown}:
        together = [found for found in unknown if not found.terms and found.table.cluster is cluster]
        pulled = _many_tables.pull_with_exists([(one.table, one.ids) for one in together])
        for found, (rows, exists) in zip(together, pulled):
            found.exists = exists
            if is_read_next and _awaits_plain_pull(found):
                found.rows = rows


def _awaits_plain_pull(found: Distinct) -> bool:
    if found.placement is not None or found.ahead is not None or found.rows is not None:
        return False
    return not has_result(found.table)


def zeroed(found: Distinct, rows: torch.Tensor) -> torch.Tensor:
    """Follows `find`. Other lookups may share `rows`, so they stay as they are. A direct lookup passes its output."""
    assert found.exists is not None
    if found.exists.all():
        return rows
    found.gathered = None
    # The padding may follow the rows.
    is_absent = np.append(~found.exists, False)[found.inverse] if found.is_direct else ~found.exists
    (places,) = upload([np.flatnonzero(is_absent)], rows.device)
    return rows.reshape(-1, rows.shape[-1]).index_fill(0, places, 0).view(rows.shape)


def _require_last_step(table: Table) -> None:
    # That may commit the step before a ``break``.
    table.cluster._deferred.run_due()
    if has_result(table) and residents.holding(table.cluster, table.name) is None:
        raise RuntimeError(
            f"a stepwise run cannot evaluate the unbounded table {table.name!r} between optimizer.step() and the "
            "commit, which decides what rows exist: call the model at the top of the loop's body, in a function of "
            "run.after_step(), or after the loop"
        )
