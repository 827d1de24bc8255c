"""Under ``python -m evershard.check_resume``: writes a digest of each step, and pauses where the check kills the run.

The keys of a line are the parts of _check/verdict.py.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn

from evershard._check import sandbox
from evershard._resume.snapshot import pack
from evershard._run.opening.parts import Parts
from evershard._run.position.checksums import checksum
from evershard._run.position.progress import Progress
from evershard._torch.grad import Remote, SparseRows
from evershard.job import step_of


def record(parts: Parts, progress: Progress, objects: Sequence[Any]) -> None:
    """Does nothing outside a check."""
    if (plan := sandbox.plan()) is not None:
        recorder = _Recorder(plan, parts, progress, [one for one in objects if isinstance(one, nn.Module)])
        parts.optimizer.register_step_pre_hook(recorder.before_step)
        parts.optimizer.register_step_post_hook(recorder.after_step)
        progress.on_batch.append(recorder.on_batch)
        progress.before_commit.append(recorder.before_commit)
        progress.after_commit.append(recorder.after_commit)


class _Recorder:
    def __init__(self, plan: sandbox.Plan, parts: Parts, progress: Progress, modules: list[nn.Module]):
        self._plan, self._parts, self._progress, self._modules = plan, parts, progress, modules
        self._path = Path(plan.output, f"{parts.member.rank}.steps")
        #: Includes the steps of the script's earlier runs.
        self._count = self._path.read_text().count("\n") if self._path.exists() else 0
        self._line: dict[str, Any] = {}
        #: The index and checksum of each batch that is in no line yet.
        self._batches: deque[tuple[int, int]] = deque()
        self._place: Any = None

    def on_batch(self, index: int, batch: Any) -> None:
        if self._place != self._progress.at.place:
            self._place = self._progress.at.place
            self._batches.clear()
        self._batches.append((index, checksum(batch, reads_device=True)))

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
        step_of(self._parts.member.join()).drain()
        model, *others = self._modules
        kept = [*model.buffers(), *(one for module in others for one in (*module.parameters(), *module.buffers()))]
        self._line.update(
            rows=_digest([table.pull(one.ids) for table, one in sparse]),
            gradients=_digest([[one.grad for one in _local(model.parameters())], gradients]),
            kept=_digest(_local(kept)),
        )

    def before_commit(self, has_stepped: bool) -> None:
        if not has_stepped:
            return
        at, trained = self._progress.at, []
        while self._batches and self._batches[0][0] < at.batches:
            trained.append(self._batches.popleft()[1])
        self._line.update(counts=[at.steps, *at.place, at.batches], batch=trained)
        with self._path.open("a") as file:
            file.write(json.dumps({**self._line, "is_independent": not self._parts.given.is_distributed}) + "\n")
        self._count += 1
        if self._count >= self._plan.steps and not self._plan.commits_last:
            self._pause()

    def after_commit(self) -> None:
        if self._count >= self._plan.steps:
            step_of(self._parts.member.join()).drain()
            self._pause()

    def _pause(self) -> None:
        """Until the check kills this process, or is killed itself."""
        self._path.with_suffix(".paused").write_text(str(self._parts.member.size))
        while Path(f"/proc/{self._plan.pid}").exists():
            self._parts.watchdog.beat()
            time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)


def _local(tensors: Any) -> list[torch.Tensor]:
    return [one for one in tensors if not isinstance(one, Remote)]


def _digest(value: Any) -> str:
    return hashlib.blake2b(pack(value), digest_size=8).hexdigest()
