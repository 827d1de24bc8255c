"""Pulls the outputs of lookups that take no gradient.

Training needs each lookup's distinct ids, and makes the output from their rows. The client removes repeated ids from a
pull anyway, and puts each row in all its places. So without gradients, the pull of a lookup's ids is its output.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol, cast

import numpy as np
import torch

from evershard._torch.device import Distinct, Embedder
from evershard._torch.grad import Member, absent, note_lookup
from evershard._torch.pull import Key, Step, ahead, ids_in

#: All outputs of a call exist at once, whereas a model may need only one of them at a time.
FLOATS_MAX = 1 << 18
#: PyTorch's, on which the rounding of a matrix product can depend.
_ALIGNMENT = 64


class Evaluated(Embedder, ahead.Reader, Protocol):
    """What this module needs of an `Embedding`."""

    num_embeddings: int | None
    training: bool

    def _request_terms(self) -> tuple: ...
    def _check_handle(self) -> None: ...


class Output(NamedTuple):
    """The rows of an expected lookup, in the order of its ids."""

    #: Its ids may repeat, so it serves only the check for later writes.
    found: Distinct
    rows: np.ndarray
    writes: int | None
    #: The module's ``_request_terms()`` at the pull.
    terms: tuple
    #: Whether each lookup gets a copy. Otherwise the first one takes the rows, and may change them.
    is_shared: bool


def pull_outputs(keys: Iterable[Key], steps: Mapping[Key, Iterable[Step]]) -> dict[Key, Output]:
    """Those of all the expected lookups, in one round trip. Empty if one of them needs its distinct rows."""
    if torch.is_grad_enabled() or ahead.state.engines:
        return {}
    lookups = {key: ids_in(key).view(np.uint64) for key in keys}
    clusters = {module.table.cluster for module, _ in lookups}
    if len(clusters) != 1 or not all(_is_plain(module, ids) for (module, _), ids in lookups.items()):
        return {}
    cluster = clusters.pop()
    found = [Distinct(module.table, ids, ids[:0], None) for (module, _), ids in lookups.items()]
    absent.find([one for (module, _), one in zip(lookups, found) if absent.applies(module, module.training)])
    ahead.settle(cluster, found)
    writes = ahead.write_count(cluster)
    pulled = ahead.read_settled(cluster, [(one.table, one.ids, one) for one in found])
    for one, rows in zip(found, pulled):
        if one.exists is not None:
            rows[~one.exists] = 0
    return {
        key: Output(one, rows, writes, key[0]._request_terms(), any(step.is_repeated for step in steps[key]))
        for key, one, rows in zip(lookups, found, pulled)
    }


def _is_plain(module: Evaluated, ids: np.ndarray) -> bool:
    if module.has_bags or not module.pools_natively() or module.read_terms() is not None:
        return False
    if module.padding_idx is not None and not module.stores_padding():
        return False
    limit = module.num_embeddings
    # A negative id is a large one here.
    return 0 < len(ids) * module.table.dim <= FLOATS_MAX and (limit is None or int(ids.max()) < min(limit, 1 << 63))


def use(module: Evaluated, output: Output, shape: tuple[int, ...]) -> torch.Tensor | None:
    """The result of a lookup of ids of this shape. None if something has changed since the pull."""
    if torch.is_grad_enabled() or output.terms != module._request_terms():
        return None
    if ahead.is_stale(module, output.found, output.writes):
        return None
    if absent.applies(cast(Member, module), module.training) != (output.found.exists is not None):
        return None
    module._check_handle()
    note_lookup(cast(Member, module), module.weight_handle, module.table)
    rows = torch.from_numpy(output.rows.reshape(*shape, -1))
    return rows.clone() if output.is_shared or rows.data_ptr() % _ALIGNMENT else rows
