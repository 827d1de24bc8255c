"""Under ``python -m evershard.check_resume``: writes a digest of each step, and pauses where the check kills the run.

The keys of a line are the parts of _tools/check/verdict.py, and _sandbox/plan.py lists the files.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from collections import deque
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from evershard import ctl
from evershard._local_state.snapshot import pack
from evershard._run.loaders.checksums import checksum
from evershard._run.loop.loop import Loop
from evershard._run.loop.observer import Observer
from evershard._run.start.watching import LoadedRun
from evershard._sandbox import plan as plans
from evershard._step.threads import AtExit
from evershard._torch.grad import Remote, SparseRows
from evershard.job import step_of
from evershard.table import Table

#: A background scan applies these, at a moment that the steps do not determine.
_INEXACT_RULES = ("max_rows", "min_l2", "expire_seconds")


class Recorder(Observer):
    """Exists only during a check."""

    #: That of the latest finished run.
    _at_exit: AtExit | None = None

    def __init__(self, plan: plans.Plan, run: LoadedRun):
        parts = self._parts = run.parts
        self._plan = plan
        self._progress = run.progress
        self._modules = [kept for kept in run.objects if isinstance(kept, nn.Module)]
        self._lost = run.lost
        self._written_lost = 0
        self._path = Path(plan.output, f"{parts.member.rank}.steps")
        #: Includes the steps of the script's earlier runs.
        self._count = self._path.read_text().count("\n") if self._path.exists() else 0
        self._line: dict[str, Any] = {}
        #: The index and checksum of each batch that is in no line yet.
        self._batches: deque[tuple[int, int]] = deque()
        self._place: Any = None
        self._last_line_at = time.monotonic()
        parts.optimizer.register_step_pre_hook(self.before_step)
        parts.optimizer.register_step_post_hook(self.after_step)
        if not parts.member.rank:
            tables = [weight.table for weight in parts.optimizer.table_weights]
            self._write("inexact", [rule for table in tables for rule in _inexact_rules(table)])

    def after_read(self, loop: Loop, batch: object) -> None:
        if self._place != self._progress.at.place:
            self._place = self._progress.at.place
            self._batches.clear()
        self._batches.append((loop.last_index, checksum(batch, reads_device=True)))

    def before_step(self, optimizer: Any, *_: Any) -> None:
        layers = _local(self._parts.module.parameters())
        self._line = {
            "rates": [float(group["lr"]) for group in optimizer.param_groups if "lr" in group],
            "layers": _digest(layers),
            "optimizer": _digest([dict(optimizer.state.get(one, {})) for one in layers]),
        }

    def after_step(self, optimizer: Any, *_: Any) -> None:
        """A closure computes the gradients inside the step. The rows change only with its commit."""
        pushed = [(one.table, one.handle.stored_gradient) for one in optimizer.table_weights]
        sparse = [(table, one) for table, one in pushed if isinstance(one, SparseRows) and len(one.ids)]
        gradients = [(one.ids, one.values) if isinstance(one, SparseRows) else one for _, one in pushed]
        step_of(self._parts.member.join()).queue.drain()
        self._line.update(
            rows=_digest([table.pull(one.ids) for table, one in sparse]),
            gradients=_digest([[one.grad for one in _local(self._parts.module.parameters())], gradients]),
            kept=self._kept(),
        )

    def before_commit(self, has_stepped: bool) -> None:
        self._write_unkept()
        if not has_stepped:
            self._write("ends", self._count)
            self._pause_at(plans.EPOCH_END)
            return
        at, trained = self._progress.at, []
        while self._batches and self._batches[0][0] < at.batches:
            trained.append(self._batches.popleft()[1])
        self._line.update(counts=[at.steps, *at.place, at.batches], batch=trained)
        seconds, is_independent = time.monotonic() - self._last_line_at, not self._parts.given.is_distributed
        self._write("steps", {**self._line, "seconds": seconds, "is_independent": is_independent})
        if self._count in self._plan.server_kills:
            self._path.with_name(f"{self._count}.waiting").touch()
            self._wait_for(f"{self._count}.ready")
        self._last_line_at = time.monotonic()
        self._count += 1
        # A script that has passed the planned moment differs already.
        self._pause_at(self._plan.pause if self._count > self._plan.steps else plans.DURING)

    def after_commit(self) -> None:
        # The check must know where a restart continues, and a server's kill must meet a commit.
        is_observed = self._count + 1 == self._plan.steps or self._count - 1 in self._plan.server_kills
        if self._parts.is_resident and is_observed:
            step_of(self._parts.member.join()).drain()
        if self._count - 1 in self._plan.server_kills:
            self._wait_for(f"{self._count - 1}.killed")
        if self._count >= self._plan.steps:
            step_of(self._parts.member.join()).drain()
            if self._plan.pause == plans.FINAL:
                self._write_model()
            self._pause_at(plans.AFTER, plans.FINAL)

    def finish(self) -> None:
        """A script may also load its best weights after the run has ended."""
        self._write_model()
        if not self._has_unsettled_tables:
            if Recorder._at_exit is not None:
                Recorder._at_exit.cancel()
            Recorder._at_exit = AtExit(lambda: self._write("model", {"the layers at exit": self._layers()}))

    def close(self) -> None:
        self._write_unkept()

    @property
    def _has_unsettled_tables(self) -> bool:
        """Whether other workers may still be training."""
        return not self._parts.given.is_distributed and self._parts.member.size > 1

    def _write_unkept(self) -> None:
        if names := self._lost[self._written_lost :]:
            self._write("unkept", names)
        self._written_lost = len(self._lost)

    def _write_model(self) -> None:
        if self._has_unsettled_tables:
            return
        parts = {"the layers": self._layers(), "the buffers or kept modules": self._kept()}
        tables = [weight.table for weight in self._parts.optimizer.table_weights]
        # The ranks share the work.
        own = tables[self._parts.member.rank :: self._parts.member.size]
        parts["the tables"] = _digest([self._rows(one) if isinstance(one, Table) else one.pull() for one in own])
        self._write("model", parts)

    def _rows(self, table: Table) -> str:
        """A sum of the rows' hashes, because a scan has no order."""
        total = 0
        for ids, values in table.scan():
            self._parts.watchdog.beat()
            columns = np.arange(values.shape[1], dtype=np.uint64) << np.uint64(32)
            cells = _mixed(ids.view(np.uint64))[:, None] + columns
            total += int(_mixed(cells + values.view(np.uint32)).sum())
        return str(total % 2**64)

    def _layers(self) -> str:
        return _digest(_local(self._parts.module.parameters()))

    def _kept(self) -> str:
        model, *others = self._modules
        kept = [*model.buffers(), *(one for module in others for one in (*module.parameters(), *module.buffers()))]
        return _digest(_local(kept))

    def _write(self, suffix: str, line: Any) -> None:
        with self._path.with_suffix(f".{suffix}").open("a") as file:
            file.write(json.dumps(line) + "\n")

    def _pause_at(self, *moments: str) -> None:
        if self._count >= self._plan.steps and self._plan.pause in moments:
            self._path.with_suffix(".paused").write_text(str(self._parts.member.size))
            self._wait_for(None)

    def _wait_for(self, name: str | None) -> None:
        """Until the check creates this file, kills this process, or is killed itself."""
        while name is None or not self._path.with_name(name).exists():
            if not Path(f"/proc/{self._plan.pid}").exists():
                os.kill(os.getpid(), signal.SIGKILL)
            self._parts.watchdog.beat()
            time.sleep(0.1 if name is None else 0.001)


def _inexact_rules(table: object) -> list[str]:
    """Only the servers know the rules of a table that the script has opened by name."""
    if not isinstance(table, Table):
        return []
    if layout := table.cluster._catalog.get(table.name).layout:
        eviction = {} if layout[3] is None else vars(layout[3])
    else:
        eviction = ctl.run(table.cluster, "table", "show", "--", table.name).get("eviction") or {}
    return [f"{rule} of table {table.name!r}" for rule in _INEXACT_RULES if eviction.get(rule)]


def _mixed(words: np.ndarray) -> np.ndarray:
    """A bijection of 64-bit words that spreads each bit."""
    for _ in range(3):
        words = (words ^ (words >> np.uint64(31))) * np.uint64(0x9E3779B97F4A7C15)
    return words


def _local(tensors: Any) -> list[torch.Tensor]:
    return [one for one in tensors if not isinstance(one, Remote)]


def _digest(value: Any) -> str:
    return hashlib.blake2b(pack(value), digest_size=8).hexdigest()
