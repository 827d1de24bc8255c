"""Gives lookups their rows on the accelerator on which a run trains them. They end up in `Distinct.gathered`."""

from __future__ import annotations

import collections
from collections.abc import Sequence

import numpy as np
import torch

from evershard._step import residents
from evershard._torch.device import (
    Call,
    Distinct,
    Embedder,
    Event,
    Lookup,
    Placement,
    Planned,
    Pools,
    Shipment,
    SumPlan,
    by_table,
    upload,
)
from evershard.cluster import Cluster
from evershard.timing import Span

#: Stands for rows that are not on the host.
ELSEWHERE = np.empty(0, np.float32)


def plan_ahead(cluster: Cluster, lookups: Sequence[tuple[Embedder, Distinct]]) -> list[Distinct]:
    """For the reader thread: locates the rows of a coming batch, and plans its sums. Returns the other lookups."""
    for module, found in lookups:
        found.placement = module.placement()
    padded = {id(found) for module, found in lookups if found.padding is not None and module.stores_padding()}
    placed = [found for _, found in lookups if found.placement is not None]
    for (pools, _), own in _by_pools(cluster, placed, is_training=True).items():
        items = _items(cluster, own)
        if (located := pools.locate_ahead(items)) is None:
            continue
        # The gradient of a later lookup comes first.
        parts = [one.part(one.padding if id(one) in padded else None) for one in reversed(own)]
        positions = by_table([(one.table.dim, one.table.name) for one in reversed(own)])
        sums = {
            dim: SumPlan([[parts[at] for at in table] for table in tables], located.shipment)
            for dim, tables in positions.items()
        }
        planned = Planned(items, located, sums)
        for found in own:
            found.planned = planned
    return [found for _, found in lookups if found.planned is None]


def gather(cluster: Cluster, lookups: Sequence[Distinct], is_training: bool) -> None:
    """Serves those whose tables the accelerator has. For `is_training`, see `resident.read`."""
    for (pools, dtype), own in _by_pools(cluster, lookups, is_training).items():
        planned = own[0].planned
        if planned is not None and (ordered := _in_order_of(planned, own)) is not None:
            own = ordered
            items = planned.lookups
        else:
            planned = None
            items = _items(cluster, own)
        with Span("pull"):
            gathered = pools.gather(items, dtype, None if planned is None else planned.located)
        if gathered is not None:
            _serve(own, *gathered)


def _by_pools(
    cluster: Cluster, lookups: Sequence[Distinct], is_training: bool
) -> dict[tuple[Pools, torch.dtype], list[Distinct]]:
    find = residents.holding if is_training else residents.serving
    groups: dict[tuple[Pools, torch.dtype], list[Distinct]] = collections.defaultdict(list)
    for found in lookups:
        resident = find(cluster, found.table.name)
        pools = None if resident is None else resident.accelerator
        if isinstance(pools, Pools):
            groups[pools, _placement(found).dtype].append(found)
    return groups


def _items(cluster: Cluster, lookups: Sequence[Distinct]) -> list[Lookup]:
    native = cluster._unsettled()
    return [(one.table._in(cluster, native), one.ids, one.inverse if one.is_direct else None) for one in lookups]


def _in_order_of(planned: Planned, lookups: Sequence[Distinct]) -> list[Distinct] | None:
    """None unless they are exactly the planned ones. The script may have changed a module's settings since."""
    by_ids = {(id(one.ids), one.is_direct): one for one in lookups}
    keys = [(id(ids), inverse is not None) for _, ids, inverse in planned.lookups]
    return [by_ids[key] for key in keys] if len(keys) == len(lookups) and by_ids.keys() == set(keys) else None


def send(lookups: Sequence[tuple[Distinct, np.ndarray]]) -> None:
    """Serves lookups from their distinct rows on the host. The results have the same bits."""
    for device in {_placement(found).device for found, _ in lookups}:
        own = [(found, rows) for found, rows in lookups if _placement(found).device == device]
        sent = iter(upload([array for found, rows in own for array in _arrays(found, rows)], device))
        outputs = [
            next(sent).index_select(0, next(sent)).to(_placement(one).dtype) if one.is_direct else next(sent).clone()
            for one, _ in own
        ]
        _serve([found for found, _ in own], outputs, Event(device), None)


def _arrays(found: Distinct, rows: np.ndarray) -> list[np.ndarray]:
    rows = rows.reshape(len(found.ids), found.table.dim)
    if not found.is_direct:
        return [rows]
    if found.padding == len(rows):
        rows = np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])
    return [rows, found.inverse]


def _serve(lookups: Sequence[Distinct], outputs: Sequence[torch.Tensor], made: Event, located: Call | None) -> None:
    shipment = Shipment(_placement(lookups[0]).device)
    for found, output in zip(lookups, outputs):
        found.gathered = output
        found.made = made
        found.located = located
        found.cargo = None if found.is_direct else (ELSEWHERE, shipment, shipment.add(found.inverse))


def _placement(found: Distinct) -> Placement:
    assert found.placement is not None
    return found.placement
