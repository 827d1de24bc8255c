"""Pulls the outputs of lookups that take no gradient.

Training needs each lookup's distinct ids, and makes the output from their rows. The client removes repeated ids from a
pull anyway, and puts each row in all its places. So without gradients, the pull of a lookup's ids is its output.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol, cast

import numpy as np
import torch

from evershard._torch.device import Distinct, Embedder
from evershard._torch.grad import Member, note_lookup
from evershard._torch.pull import Key, ahead, ids_in

#: An output is kept until the call ends, in case its lookup is repeated. That would double the memory of a large one.
FLOATS_MAX = 1 << 18


class Evaluated(Embedder, ahead.Reader, Protocol):
    """What this module needs of an `Embedding`."""

    num_embeddings: int | None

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


def pull_outputs(keys: Iterable[Key]) -> dict[Key, Output]:
    """Those of all the expected lookups, in one round trip. Empty if one of them needs its distinct rows."""
    if torch.is_grad_enabled() or ahead.state.engines:
        return {}
    lookups = {key: ids_in(key).view(np.uint64) for key in keys}
    clusters = {module.table.cluster for module, _ in lookups}
    if len(clusters) != 1 or not all(_is_plain(module, ids) for (module, _), ids in lookups.items()):
        return {}
    cluster = clusters.pop()
    found = [Distinct(module.table, ids, ids[:0], None) for (module, _), ids in lookups.items()]
    ahead.settle(cluster, found)
    writes = ahead.write_count(cluster)
    pulled = ahead.read_settled(cluster, [(one.table, one.ids, None) for one in found])
    return {key: Output(one, rows, writes, key[0]._request_terms()) for key, one, rows in zip(lookups, found, pulled)}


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
    module._check_handle()
    note_lookup(cast(Member, module), module.weight_handle, module.table)
    # The copy has PyTorch's alignment, on which the rounding of a matrix product can depend.
    return torch.from_numpy(output.rows.reshape(*shape, -1)).clone()
