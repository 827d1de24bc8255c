"""Averages the ranks' gradients of tables on their accelerators. The ids have travelled through the hosts."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
import torch.distributed as dist

from evershard._torch.device import Ids, Part, Placed, Shipment, SumPlan, sum_by_id


def reaches(group: dist.ProcessGroup | None, device: torch.device) -> bool:
    """Whether the group's collectives take tensors of this device."""
    backends = str(dist.get_backend_config(group))
    return backends == "nccl" or device.type in (entry.partition(":")[0] for entry in backends.split(","))


def average(
    own: Sequence[Placed | None],
    ids: Sequence[Sequence[Ids]],
    dim: int,
    divisor: int,
    group: dist.ProcessGroup | None,
    device: torch.device,
) -> list[Placed]:
    """A collective for the tables of one width. `ids` has each table's of every rank.

    Each rank adds the same quotients in the order of the ranks, and so gets the same bits.
    """
    counts = np.array([[len(of_rank) for of_rank in table] for table in ids])
    size, ranks = int(counts.sum(0).max()), counts.shape[1]
    padding = size - sum(len(one.ids) for one in own if one is not None)
    with torch.inference_mode(False), torch.no_grad():
        filler = torch.zeros((padding, dim), dtype=torch.float32, device=device)
        sent = torch.cat([*_ranges([one for one in own if one is not None]), filler]).div_(divisor)
        received = sent.new_empty((ranks, size, dim))
        dist.all_gather(list(received.unbind()), sent, group)
        starts = counts.cumsum(0) - counts + size * np.arange(ranks)
        terms = counts.cumsum() - counts.ravel()
        rows = np.repeat(starts.ravel() - terms, counts.ravel()) + np.arange(counts.sum())
        plan = SumPlan([[*map(Part, table)] for table in ids], Shipment(device), rows.astype(np.int32))
        return sum_by_id(plan, received.view(-1, dim))


def _ranges(gradients: list[Placed]) -> list[torch.Tensor]:
    """Their rows in this order, as few tensors."""
    ranges: list[tuple[Placed, int]] = []
    for one in gradients:
        if ranges and ranges[-1][0].block is one.block and ranges[-1][1] == one.start:
            ranges[-1] = (ranges[-1][0], one.start + len(one.ids))
        else:
            ranges.append((one, one.start + len(one.ids)))
    return [first.block.values[first.start : stop] for first, stop in ranges]
