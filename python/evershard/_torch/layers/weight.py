"""Reads and writes the values behind a handle: a table's rows, or a dense tensor."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from evershard import _items, _summaries
from evershard._step import residents
from evershard._torch.device import Distinct
from evershard._torch.grad import Handle, InPieces, Request, Source, Summary, refuse_stale_rows, rows_for, run
from evershard._torch.layers.lookahead import discard_rows
from evershard._torch.pull import has_result
from evershard._torch.ranks import world_size
from evershard._torch.tables import made_up, read_whole, upload
from evershard.errors import TooLarge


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
        refuse_stale_rows(request)
        read = run if is_tracked else rows_for
        return read([request], [self.member.training])[0]

    def copy_values(self) -> torch.Tensor:
        """For a deep copy or a pickle."""
        return self.handle.detach().clone()

    def _write(self, assign: Callable[[], None], is_initial: bool = False) -> None:
        """Runs a write that was computed from the current values, so it must happen once.

        A script repeats its initialization at each start, so that is skipped unless the table is new.
        """
        member = self.member
        optimizer = member.table_optimizer
        member.require_writable()
        if self.handle.is_copy and optimizer is None:
            raise RuntimeError(
                f"a copied model shares {self.name} with the original, and cannot write to it: "
                "use evershard.torch.materialize(model) for an independent copy"
            )
        if member.is_in_job():
            raise RuntimeError(
                f"a write to {self.name} would not be part of the job's steps. A Run takes writes once its first loop "
                "has begun, unless its workers are independent. In another job, write before the worker joins, or call "
                "assign() of the table in one worker. Initialize a whole table before Run() or train(), or under "
                "Lightning in the module's setup() if its stage is 'fit'. This run then keeps the rows that it has, "
                "so for other initial rows also use a new name"
            )
        ranks = None if optimizer is None else optimizer.table_ranks()
        # Any one of the ranks may have uploaded the table.
        has_other_rows = member.has_other_rows if ranks is None else ranks.on_all(member.has_other_rows)
        if has_other_rows and is_initial:
            print(f"table {self.table.name!r} keeps its rows, and ignores their initialization", file=sys.stderr)
            return
        if has_other_rows:
            raise RuntimeError(
                f"a write to {self.name} before the first step would change existing rows at each start of the "
                "script: write before convert(). To change them on purpose, call load_state_dict(), or table.assign()"
            )
        if optimizer is None and world_size() > 1 and not is_initial:
            raise RuntimeError(
                f"all ranks share {self.name}, so each rank's write would be applied: write before convert(), or on "
                "all ranks after creating the evershard.torch.Optimizer"
            )
        discard_rows()
        self.table.cluster._catalog.changes[self.table.name] += 1
        if ranks is None:
            assign()
        else:
            ranks.once(assign)


class TableWeight(_Weight, InPieces):
    """The table of an embedding module."""

    has_summaries = True

    def __init__(self, member: Any, handle: Handle):
        super().__init__(member, handle)
        _items.embeddings.add(self)

    def items_of(self, table: object) -> _items.Items | None:
        own = vars(self.member)
        return _items.Items(own["num_embeddings"], own["padding_idx"]) if own.get("table") is table else None

    @property
    def table(self) -> Any:
        return self.member.table

    @property
    def shape(self) -> tuple[int, ...]:  # type: ignore[override]
        return (self.member.num_embeddings or 0, self.member.embedding_dim)

    @property
    def is_bounded(self) -> bool:  # type: ignore[override]
        return self.member.num_embeddings is not None

    def version(self) -> object:
        optimizer, table = self.member.table_optimizer, self.table
        return optimizer and optimizer.push_stamp, table.number, table.cluster._catalog.changes[table.name]

    @property
    def can_copy(self) -> bool:
        """Whether this process can hold all rows."""
        return self.is_bounded and (self.fits or self.member.was_in_memory)

    def all_rows(self) -> torch.Tensor:
        """In float32 and on the host, as lookups return them."""
        rows = upload.read_rows(self.table, self.shape[0])
        if self.member.padding_idx is not None and not self.member.stores_padding():
            rows[self.member.padding_idx] = 0
        return rows

    def copy_values(self) -> torch.Tensor:
        if not self.can_copy:
            raise TooLarge(
                f"cannot copy or pickle {self.name}, because it has no num_embeddings, or exceeds max_pull_bytes and "
                "was never in this process: use evershard.torch.materialize(model) if it fits in memory, or else "
                "cluster.checkpoint()"
            )
        return self.all_rows().to(self.like)

    def read(self, ids: np.ndarray, is_tracked: bool) -> torch.Tensor:
        if not has_result(self.table):
            self.member.before_whole_read()
        return self.select(ids, np.arange(len(ids)), is_tracked)

    def select(self, ids: np.ndarray, inverse: np.ndarray, is_tracked: bool) -> torch.Tensor:
        found = Distinct(self.table, ids, inverse, None)
        # A range such as `weight[1:]` counts as the whole table.
        is_whole = self.fits and 2 * len(ids) > self.shape[0] and int(ids[-1] - ids[0]) + 1 == len(ids)
        if is_whole and not has_result(self.table):
            found.rows = read_whole(self, self.table, self.shape[0], self.max_bytes)[int(ids[0]) :][: len(ids)]
        rows = self._read(ids, is_tracked, found)
        if self.member.padding_idx is None or self.member.stores_padding():
            return rows
        return rows.masked_fill(torch.from_numpy(ids.view(np.int64) == self.member.padding_idx)[:, None], 0)

    def summarize(self, ids: np.ndarray, summary: Summary) -> np.ndarray | None:
        table, padding = self.table, self.member.padding_idx
        # Only this process has the last step of a stepwise run, until it is committed.
        if has_result(table) and residents.holding(table.cluster, table.name) is None:
            return None
        if padding is None or self.member.stores_padding() or not (is_zeros := ids == padding).any():
            return _summaries.of_rows(table, ids, summary.statistic, summary.by_row)
        asked = ids if summary.by_row else ids[~is_zeros]
        if (values := _summaries.of_rows(table, asked, summary.statistic, summary.by_row)) is None:
            return None
        if summary.by_row:
            return np.where(is_zeros, 0, values)
        return np.concatenate([values, np.zeros((is_zeros.sum(), self.width))])

    def write_random(self, ids: np.ndarray, rows: torch.Tensor) -> None:
        self.write(ids, rows, is_initial=self.is_bounded and 2 * len(ids) > self.shape[0])

    def write(self, ids: np.ndarray, rows: torch.Tensor, is_initial: bool = False) -> None:
        if (found := made_up.find_among(ids, rows, self.table.name, self.table.cluster.namespace)) is not None:
            raise ValueError(f"cannot write to {self.name}, because {found.problem}: use load_state_dict()")

        def assign() -> None:
            for chunk in upload.chunks(len(ids), self.width):
                self.table.assign(ids[chunk], rows[chunk])

        # A script that initializes its weights at each start must not reset the trained rows.
        if is_initial or not self._write_in_run(ids, rows):
            self._write(assign, is_initial)

    def write_nothing(self) -> None:
        self._write_in_run(np.empty(0, np.uint64), torch.empty(0, self.width, device="cpu"))

    def _write_in_run(self, ids: np.ndarray, rows: torch.Tensor) -> bool:
        """False unless a run takes the write."""
        run = self.member.effective_run()
        if run is None or not run.takes_writes:
            return False
        if self.handle.has_shown_gradient and self.member.table_optimizer.has_unpushed_gradients:
            raise RuntimeError(
                f"a write to {self.name} follows a read of its gradient, but only run.optimizer.step() applies that "
                "gradient and ends the step: call it, and write afterwards. To perturb an embedding within a step, as "
                "in adversarial training, change its output with a forward hook, or keep it local with "
                "convert={'exclude': [path]}"
            )
        discard_rows()
        run.write_rows(self.table, ids, rows)
        return True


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
