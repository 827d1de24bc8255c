"""Gives lookups their rows on the accelerator on which a run trains them. They end up in `Distinct.gathered`."""

from __future__ import annotations

import collections
from collections.abc import Sequence

import numpy as np
import torch

from evershard._step import residents
from evershard._torch.device import Distinct, Event, Placement, Pools, Shipment, upload
from evershard.cluster import Cluster
from evershard.timing import Span

#: Stands for rows that are not on the host.
ELSEWHERE = np.empty(0, np.float32)


def gather(cluster: Cluster, lookups: Sequence[Distinct], is_training: bool) -> None:
    """Serves those whose tables the accelerator has. For `is_training`, see `resident.read`."""
    find = residents.holding if is_training else residents.serving
    groups: dict[tuple[Pools, torch.dtype], list[Distinct]] = collections.defaultdict(list)
    for found in lookups:
        resident = find(cluster, found.table.name)
        pools = None if resident is None else resident.accelerator
        if isinstance(pools, Pools):
            groups[pools, _placement(found).dtype].append(found)
    native = cluster._unsettled()
    for (pools, dtype), own in groups.items():
        items = [(one.table._in(cluster, native), one.ids, one.inverse if one.is_direct else None) for one in own]
        with Span("pull"):
            gathered = pools.gather(items, dtype)
        if gathered is not None:
            _serve(own, *gathered)


def send(lookups: Sequence[tuple[Distinct, np.ndarray]]) -> None:
    """Serves lookups from their distinct rows on the host. The results have the same bits."""
    for device in {_placement(found).device for found, _ in lookups}:
        own = [(found, rows) for found, rows in lookups if _placement(found).device == device]
        sent = iter(upload([array for found, rows in own for array in _arrays(found, rows)], device))
        outputs = [
            next(sent).index_select(0, next(sent)).to(_placement(one).dtype) if one.is_direct else next(sent).clone()
            for one, _ in own
        ]
        _serve([found for found, _ in own], outputs, Event(device))


def _arrays(found: Distinct, rows: np.ndarray) -> list[np.ndarray]:
    rows = rows.reshape(len(found.ids), found.table.dim)
    if not found.is_direct:
        return [rows]
    if found.padding == len(rows):
        rows = np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])
    return [rows, found.inverse]


def _serve(lookups: Sequence[Distinct], outputs: Sequence[torch.Tensor], made: Event) -> None:
    shipment = Shipment(_placement(lookups[0]).device)
    for found, output in zip(lookups, outputs):
        found.gathered = output
        found.made = made
        found.cargo = None if found.is_direct else (ELSEWHERE, shipment, shipment.add(found.inverse))


def _placement(found: Distinct) -> Placement:
    assert found.placement is not None
    return found.placement
