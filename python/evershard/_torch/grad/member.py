"""The interface between a module with weights on the cluster and the objects that train and save it.

Programs subclass the modules and the optimizer, so these names must be unlikely to collide with their own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NoReturn, Protocol

import numpy as np
import torch

from evershard._torch.grad.handle import Handle
from evershard._torch.ranks import HasRanks
from evershard._torch.tables import Counts, KeyedRows
from evershard.job import Worker, step_of
from evershard.table import Table
from evershard.tensor import Tensor

#: Attributes that belong to one process and are not copied or pickled.
NO_CONTEXT: dict[str, Any] = dict.fromkeys(("worker", "table_optimizer", "start_check", "read_check"))
NO_CONTEXT.update(state_origins=(), step_refusal=None, earlier_model=None)


class TableRun(Protocol):
    """`Weights` of an `evershard.torch.Run`."""

    is_over: bool
    is_exclusive: bool
    plain_files: bool | None

    @property
    def lacks_layers(self) -> bool: ...
    @property
    def is_training(self) -> bool: ...
    @property
    def takes_writes(self) -> bool: ...
    def join(self) -> None: ...
    def note_use(self) -> None: ...
    def before_lookup(self) -> None: ...
    def before_average(self) -> None: ...
    def before_whole_read(self, copies: dict[int, Any] | None) -> None: ...
    def load_rows(self, table: Table, weight: torch.Tensor | KeyedRows, lacks_layers: bool) -> None: ...
    def write_rows(self, table: Table, ids: np.ndarray, rows: torch.Tensor) -> None: ...


class TrainedWeight(Protocol):
    """A table or dense tensor of an optimizer."""

    handle: Handle

    @property
    def table(self) -> Table | Tensor: ...


class GradientSource(Protocol):
    """`Request` of exchange.py."""

    @property
    def table(self) -> Table | Tensor: ...
    @property
    def lr(self) -> float | None: ...


class TableOptimizer(HasRanks, Protocol):
    """`evershard.torch.Optimizer`. The end of a backward pass calls the first three methods, in their order."""

    push_stamp: int
    has_unpushed_gradients: bool
    table_run: TableRun | None
    is_half_stepped: bool

    @property
    def local_optimizer(self) -> torch.optim.Optimizer | None: ...
    @property
    def table_weights(self) -> Sequence[TrainedWeight]: ...
    def before_table_gradients(self) -> None: ...
    def add_table_gradient(self, source: GradientSource, ids: np.ndarray | None, rows: Any, counts: Counts) -> None: ...
    def after_table_gradients(self) -> None: ...
    def before_whole_read(self, copies: dict[int, Any] | None) -> None: ...
    def check_leased_step(self) -> None: ...
    def awaits_tick(self) -> bool: ...


class Checkpoints(Protocol):
    """`evershard.torch.TableCheckpoints`."""

    def save(self, user: object, optimizer: TableOptimizer | None) -> str: ...
    def reference(self, name: str, table: Table | Tensor) -> dict[str, Any]: ...
    def restore(self, references: dict[str, dict], user: object, optimizer: TableOptimizer | None) -> None: ...
    def writing(self, tables: Sequence[Table | Tensor]) -> AbstractContextManager[None]: ...
    def note_rows(self, table: Table, weight: torch.Tensor) -> None: ...
    def refuse_jobs(self) -> None: ...
    def check_step(self) -> None: ...


class StartCheck(Protocol):
    """`Start` of layers/restarts.py."""

    def before_push(self, member: Member, worker: Worker | None) -> None: ...
    def after_push(self, member: Member, worker: Worker | None) -> None: ...
    def record(self, members: Sequence[Member]) -> list[str]: ...


class Member:
    """Has weights on the cluster."""

    lr: float | None
    worker: Worker | None = None
    table_optimizer: TableOptimizer | None = None
    #: Set by `include_tables`.
    table_checkpoints: Checkpoints | None = None
    #: Whether the handles are among the module's parameters.
    lists_handles = False
    #: Converted without an update rule, as an evaluator is.
    is_table_reader = False
    #: Opened by `evershard.torch.load`.
    is_read_only = False
    #: Precedes a reader's use of the rows.
    read_check: Callable[[], None] | None = None
    #: Random numbers that mark the states that this object has saved; the last one is current.
    state_origins: tuple[int, ...] = ()
    #: For restarts.py: the check of the first step, what is known of the rows, and whether `convert` may have
    #: kept trained rows.
    start_check: StartCheck | None = None
    rows_begin_with: str | None = None
    may_resume_rows = False
    #: Whether the table had rows that this process has not written. A step or a load makes them its own.
    has_other_rows = False
    #: Whether the table had the rows of the last loaded state already, and has not been trained since.
    matches_loaded_rows = False
    #: Why a step would train a wrong model.
    step_refusal: str | None = None
    #: Until the first step: the module of another model of this process that has the same table.
    earlier_model: Member | None = None

    def cluster_weights(self) -> Sequence[tuple[Table | Tensor, Handle]]:
        raise NotImplementedError

    def list_handles(self) -> None:
        """Adds the handles to the module's ``parameters()``."""
        raise NotImplementedError

    def reopen_tables(self) -> None:
        """Opens the tables by name again, after a restore has replaced them."""
        raise NotImplementedError

    def accumulate(self) -> NoReturn:
        raise RuntimeError(
            "accumulate() was removed: create an evershard.torch.Optimizer(model), and call its step() and "
            "zero_grad() where the block ended"
        )

    def effective_run(self) -> TableRun | None:
        return None if self.table_optimizer is None else self.table_optimizer.table_run

    def require_writable(self) -> None:
        if self.is_read_only:
            raise RuntimeError(
                "the weights that evershard.torch.load() opens belong to their run, and are read-only: use "
                "evershard.torch.materialize(model), or start_from= of a new Run"
            )

    def is_in_job(self) -> bool:
        if (run := self.effective_run()) is not None and not run.is_over:
            return True
        return self.worker is not None and not step_of(self.worker).has_left

    def step_marker(self) -> tuple:
        """Changes with each step, also with one that another rank pushes or that a tick applies."""
        optimizer, worker = self.table_optimizer, self.worker
        step = None if worker is None or worker.steps_in_flight else step_of(worker)
        # Reads may miss ticks that run in the background, and asking for the clock would wait for them.
        clock = None if step is None or step.queue.overlaps or step.has_left or step.is_abandoned else step.open_clock
        return optimizer and optimizer.push_stamp, clock

    def before_whole_read(self, copies: dict[int, Any] | None = None) -> None:
        """Raises unless the rows and the layers are of one step. A copy or save passes `copies`, its memo so far."""
        if self.table_optimizer is not None:
            self.table_optimizer.before_whole_read(copies)
        elif self.read_check is not None:
            self.read_check()

    def before_lookup_without_worker(self) -> None:
        if (run := self.effective_run()) is not None:
            run.before_lookup()
        elif self.read_check is not None and self.table_optimizer is None:
            self.read_check()

    def after_table_push(self, worker: Worker | None) -> None:
        """Called when the member's gradients have been sent."""
        if self.matches_loaded_rows:
            self.matches_loaded_rows = False
        if self.earlier_model is not None and worker is None:
            self.earlier_model.step_refusal = (
                "another model of this process has trained the same tables: give each model its own convert(name=...)"
            )
            self.earlier_model = None
        if self.start_check is not None:
            self.start_check.after_push(self, worker)
