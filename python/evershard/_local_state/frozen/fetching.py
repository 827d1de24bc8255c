"""Turns the references of a stored state into tensors again."""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch

from evershard._local_state import module_states
from evershard._local_state.codec import Reference, dtype_of
from evershard._local_state.frozen.checksums import checksums_of, flat, is_supported
from evershard._local_state.table import StateTable
from evershard.cluster import Cluster
from evershard.errors import LocalStateLost


class Fetcher:
    """A restarted script has usually built the same frozen layers again, and then nothing is downloaded.

    Args:
        own: the tensors that may have the wanted values.
        shares: whether the results may be these tensors themselves. Otherwise they are copies on the host.
    """

    def __init__(self, cluster: Cluster, job: str, own: Iterable[torch.Tensor], shares: bool = False):
        self._cluster = cluster
        self._job = job
        self._own = own
        self._shares = shares
        #: By dtype and shape: the own tensors, and those whose checksums were needed.
        self._groups: dict[tuple[torch.dtype, tuple[int, ...]], list[torch.Tensor]] | None = None
        self._by_checksum: dict[tuple[torch.dtype, tuple[int, ...]], dict[str, torch.Tensor]] = {}
        self._connection: Cluster | None = None

    def __enter__(self) -> Fetcher:
        return self

    def __exit__(self, *_: object) -> None:
        if self._connection is not None:
            self._connection.close()

    def __call__(self, reference: Reference) -> torch.Tensor:
        """Raises `LocalStateLost` if the rows are needed, and are missing or changed."""
        own = self._find(reference)
        if own is not None and self._shares:
            return own.detach()
        tensor = torch.empty(reference.shape, dtype=dtype_of(reference.dtype), device="cpu")
        # Loading another object may have changed the own tensor since its checksum.
        if own is not None and checksums_of([tensor.copy_(own.detach())]) == [reference.checksum]:
            return tensor
        if self._connection is None:
            self._connection = self._cluster._another()
        StateTable(self._connection, self._job).get_frozen(reference.first_id, flat(tensor).numpy())
        if checksums_of([tensor]) != [reference.checksum]:
            raise LocalStateLost(
                f"the cluster lacks a frozen tensor of job {self._job!r}, with {math.prod(reference.shape)} values: "
                "build the model with the frozen weights that it had, or restore a checkpoint"
            )
        return tensor

    def _find(self, reference: Reference) -> torch.Tensor | None:
        if self._groups is None:
            self._groups = {}
            for one in filter(is_supported, module_states.tensors_of(self._own)):
                self._groups.setdefault((one.dtype, tuple(one.shape)), []).append(one)
        form = (dtype_of(reference.dtype), tuple(reference.shape))
        if form not in self._by_checksum:
            group = self._groups.get(form, [])
            self._by_checksum[form] = dict(zip(checksums_of(group), group))
        return self._by_checksum[form].get(reference.checksum)
