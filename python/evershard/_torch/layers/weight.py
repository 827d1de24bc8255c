"""Reads and writes the values behind a handle: a table's rows, or a dense tensor."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from evershard._torch.device import Distinct
from evershard._torch.grad import Handle, Request, Source, pull, run
from evershard._torch.layers.lookahead import discard_rows
from evershard._torch.ranks import world_size
from evershard._torch.tables import made_up, read_whole, upload
from evershard.errors import LoopWarning


class _Weight(Source):
    def __init__(self, member: Any, handle: Handle):
        self.member, self.handle = member, handle

    @property
    def table(self) -> Any:
        raise NotImplementedError

    @property
    def name(self) -> str:  # type: ignore[override]
        return f"the weight {self.table.name!r} on the cluster"

    @property
    def like(self) -> torch.Tensor:  # type: ignore[override]
        return self.handle.like

    @property
    def max_bytes(self) -> int:  # type: ignore[override]
        return self.handle.max_bytes

    def _read(self, ids: np.ndarray | None, is_tracked: bool, found: Distinct | None = None) -> torch.Tensor:
        request = Request(self.member, self.handle, self.table, ids, self.member.lr, lambda rows: rows, found=found)
        return run([request], [self.member.training])[0] if is_tracked else pull([request])[0]

    def _write(self, assign: Callable[[], None]) -> None:
        """Runs a write that was computed from the current values, so it must happen once."""
        optimizer = self.member.table_optimizer
        self.member.require_writable()
        if self.handle.is_copy and optimizer is None:
            raise RuntimeError(
                f"a copied model shares {self.name} with the original, and cannot write to it: "
                "use evershard.torch.materialize(model) for an independent copy"
            )
        if self.member.is_in_job():
            raise RuntimeError(
                f"a write to {self.name} would not be part of the job's steps: write before the worker joins, "
                "or call assign() of the table in one worker. In a Run, use load_state_dict(). To perturb an "
                "embedding within a step, as in adversarial training, change its output with a forward hook, or keep "
                "it local with convert={'exclude': [path]}. With run_trainer(), initialize weights before train(), or "
                "under Lightning in the module's setup() if its stage is 'fit'. This run has its initial rows already, "
                "so for other ones also use a new name, or fresh=True once"
            )
        discard_rows()
        ranks = None if optimizer is None else optimizer.table_ranks()
        if ranks is not None:
            return ranks.once(assign)
        if optimizer is None and world_size() > 1:
            self.table.cluster._catalog.warn_once(
                "all ranks share the weights on the cluster, so a write that each rank makes is applied once per "
                "rank: write before convert(), or after creating the evershard.torch.Optimizer",
                LoopWarning,
            )
        return assign()


class TableWeight(_Weight):
    """The table of an embedding module."""

    @property
    def table(self) -> Any:
        return self.member.table

    @property
    def shape(self) -> tuple[int, ...]:  # type: ignore[override]
        return (self.member.num_embeddings or 0, self.member.embedding_dim)

    @property
    def is_bounded(self) -> bool:  # type: ignore[override]
        return self.member.num_embeddings is not None

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        self.member.before_whole_read()
        return self.select(ids, np.arange(len(ids)), is_tracked)

    def select(self, ids: np.ndarray, inverse: np.ndarray, is_tracked: bool) -> torch.Tensor:
        found = Distinct(self.table, ids, inverse, None)
        # A range such as `weight[1:]` counts as the whole table.
        if self.fits and 2 * len(ids) > self.shape[0] and int(ids[-1] - ids[0]) + 1 == len(ids):
            found.rows = read_whole(self, self.table, self.shape[0], self.max_bytes)[int(ids[0]) :][: len(ids)]
        rows = self._read(ids, is_tracked, found)
        if self.member.padding_idx is None or self.member.stores_padding():
            return rows
        return rows.masked_fill(torch.from_numpy(ids.view(np.int64) == self.member.padding_idx)[:, None], 0)

    def write(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        if (found := made_up.find_among(ids, rows, self.table.name, self.table.cluster.namespace)) is not None:
            raise ValueError(f"cannot write to {self.name}, because {found.problem}: use load_state_dict()")

        def assign() -> None:
            for chunk in upload.chunks(len(ids), self.width):
                self.table.assign(ids[chunk], rows[chunk])

        self._write(assign)


class TensorWeight(_Weight):
    """One tensor of a `DenseParameters`."""

    is_table = False

    def __init__(self, member: Any, handle: Handle, key: str):
        super().__init__(member, handle)
        self.key = key

    @property
    def table(self) -> Any:
        return self.member.tensors[self.key]

    @property
    def shape(self) -> tuple[int, ...]:  # type: ignore[override]
        return self.table.shape

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        self.member.before_whole_read()
        self.member.prepare_tensors()
        return self._read(None, is_tracked).float().view(1, -1)

    def write(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        self._write(lambda: self.table.assign(rows.view(self.shape)))
        self.member._is_stale = True
