"""One training run of the demo: its worker processes, and what they report.

Not here: what a worker does (worker.py), the audit (audit.py), kills (kills.py), verdicts (report.py).
"""

from __future__ import annotations

import collections
import hashlib
import json
import math
import os
import pathlib
import signal
import subprocess
import sys
import threading
import time
from typing import Any, Optional

import numpy as np
import torch

import evershard as es

from evershard.demo import data, model, worker
from evershard.demo.audit import Audit
from evershard.local import free_ports

EVALUATE_EVERY_S = 2.5
RATE_WINDOW_S = 2.0
READY_SECONDS = 300.0
#: Every id of every table of the model is below.
IDS_MAX = 2048


class Training:
    """Starts workers, gathers their lines, and evaluates the model beside them.

    Invariants: `acks[rank]` is in time order; all times are of the machine's monotonic clock, which processes share.
    """

    def __init__(
        self,
        name: str,
        endpoints: str,
        workers: int,
        epochs: int,
        batch: int,
        staleness: Optional[int],
        scratch: pathlib.Path,
        steps: Optional[dict[int, int]] = None,
        encoding: str = "f32",
        seed: int = model.SEED,
        seconds: float = 0.0,
        row_dtype: Optional[str] = None,
        ddp: bool = False,
        sums: str = "f32",
        restarts: bool = False,
    ):
        """`steps` says how many each rank trains; by default whole epochs, and on until :meth:`release`.

        The workers pause between steps so that the training lasts at least `seconds`. With `ddp`, which needs a staleness of
        0, they are DDP ranks with local dense layers. With `restarts`, they survive :meth:`kill_rank`.
        """
        self.name = name
        self.workers = workers
        self.endpoints = endpoints
        self.began = 0.0
        self.ended = 0.0
        self.steps = 0
        self.loss = float("nan")
        self.auc = float("nan")
        self.failure: Optional[str] = None
        self.acks: dict[int, list[float]] = {rank: [] for rank in range(workers)}
        self.done: dict[int, dict[str, Any]] = {}
        #: The job's clock when the present workers joined it.
        self.first_step = 0
        self._train, self._test = data.load()
        per_epoch = len(self._train) // batch
        per_epoch -= per_epoch % workers if ddp else 0
        self.steps_planned = epochs * per_epoch if steps is None else sum(steps.values())
        self._clocks: dict[int, int] = {}
        #: By step and rank.
        self._losses: dict[int, dict[int, float]] = collections.defaultdict(dict)
        self._rows = 0
        self._recent: collections.deque = collections.deque()
        self._seconds: dict[int, list[float]] = {}
        self._lock = threading.Lock()
        self._cluster, *clients = (
            es.connect(endpoints, timeout=worker.TIMEOUT_S, connect_timeout=worker.TIMEOUT_S) for _ in range(1 + workers)
        )
        self._tables = model.create_tables(self._cluster, name, seed=seed, row_dtype=row_dtype)
        self._net = model.Recommender(self._tables, name, seed=seed, local=ddp)
        self._shared = scratch.absolute() / name
        self._shared.mkdir()
        if ddp:
            worker.publish(self._net.layers, self._shared / worker.LAYERS)
        else:
            self._net.dense.initialize()
        self._audit = Audit(clients, f"{name}.audit", self._fail)
        self._errors = [scratch / f"{name}-{rank}.err" for rank in range(workers)]
        common = ["--epochs", str(epochs), "--batch", str(batch), "--encoding", encoding, "--seed", str(seed)]
        common += ["--sums", sums]
        common += [] if staleness is None else ["--staleness", str(staleness)]
        common += [] if row_dtype is None else ["--row-dtype", row_dtype]
        common += ["--pace", str(seconds * workers / max(self.steps_planned, 1))]
        common += ["--ddp" if ddp else "--state", str(self._shared)]
        common += ["--restarts"] * restarts
        self._common, self._steps = common, steps or {}
        #: When the workers were started again.
        self._restarts: list[float] = []
        #: The ranks that are expected to report `ready`, and the processes that have done so last.
        self._starting = set(range(workers))
        self._pids: dict[int, int] = {}
        self._port = free_ports(1)
        self._start_all()
        self._evaluator = threading.Thread(target=self._evaluate_often, daemon=True)

    def begin(self) -> None:
        """Lets all workers go at once, when all are ready."""
        if self._await_ready():
            self.began = time.monotonic()
            self._tell_all("go")
            self._audit.start()
            self._evaluator.start()

    def kill_rank(self, rank: int) -> None:
        """Sends SIGKILL to a rank's training process, and waits until `est.restart_here` has restarted all ranks."""
        self._restarts.append(time.monotonic())
        self._starting = set(range(self.workers))
        os.kill(self._pids[rank], signal.SIGKILL)
        if self._await_ready():
            self._tell_all("go")

    def release(self) -> None:
        """Lets the workers end when their epochs are done."""
        self._tell_all("stop")

    def running(self) -> bool:
        """False when all workers ended, or one failed."""
        return self.failure is None and len(self.done) < self.workers

    def progress(self) -> float:
        """Steps done over steps planned; beyond 1 while the workers wait for the last kill."""
        return self.steps / self.steps_planned

    def clock(self) -> int:
        """The mean number of steps that a worker has reported."""
        return self.steps // self.workers

    def rows_per_s(self) -> float:
        """Rows pulled and pushed, over the last moments."""
        now = time.monotonic()
        with self._lock:
            while self._recent and self._recent[0][0] < now - RATE_WINDOW_S:
                self._recent.popleft()
            return sum(rows for _, rows in self._recent) / RATE_WINDOW_S

    def audit_pushes(self) -> int:
        """Audit pushes acknowledged so far."""
        return self._audit.pushes

    def complete(self) -> None:
        """From the first step to the last, when nothing has to be waited for between. Nobody trains on, however it ends."""
        try:
            self.begin()
            self.release()
            self.finish()
        finally:
            self.kill()

    def finish(self) -> None:
        """Waits for all workers, and evaluates the model a last time. After a failure nobody trains on."""
        if self.failure is not None:
            self.kill()
        for thread in self._threads:
            thread.join()
        for rank, process in enumerate(self._processes):
            if process.wait() != 0 and self.failure is None:
                self._fail(f"worker {rank} ended with code {process.returncode}")
        self._audit.stop(wait=True)
        if self._evaluator.is_alive():
            self._evaluator.join()
        if self.failure is None:
            self.auc = self._evaluate()

    def kill(self) -> None:
        """Ends all workers at once, and the audit."""
        self._audit.stop(wait=False)
        for process in self._processes:
            if process.poll() is None:
                self._fail("the training was stopped")
                process.kill()
                process.wait()

    def gap(self, rank: int, since: float, until: float) -> Optional[float]:
        """The longest a worker waited between two acknowledged operations, of the waits that touch this time.

        A restart of the workers is no such wait.
        """
        acks = self.acks[rank]
        waits = [
            after - before
            for before, after in zip(acks, acks[1:])
            if after > since and before < until and not any(before < at < after for at in self._restarts)
        ]
        return max(waits, default=None)

    def summary(self) -> dict[str, Any]:
        """Figures, the series by second, and the mean loss of each step (None unless all workers reported it)."""
        seconds = max(self.ended - self.began, 1e-9)
        with self._lock:
            # Seconds in which nothing was acknowledged are in the series, with rate 0.
            series = [(s, self._seconds.get(s, [0.0, 0, 0])) for s in range(max(self._seconds, default=-1) + 1)]
            steps = [self._losses[step].values() for step in range(max(self._losses, default=-1) + 1)]
        return {
            "auc": round(self.auc, 5),
            "loss": round(self.loss, 5),
            "steps": self.steps,
            "seconds": round(seconds, 2),
            "steps_per_s": round(self.steps / seconds, 1),
            "rows_per_s": round(self._rows / seconds),
            "loss_by_step": [round(math.fsum(one) / len(one), 5) if len(one) == self.workers else None for one in steps],
            "series": {
                "second": [second for second, _ in series],
                "loss": [round(loss / steps, 5) if steps else None for _, (loss, steps, _) in series],
                "rows_per_s": [round(rows) for _, (_, _, rows) in series],
            },
        }

    def audit(self) -> dict[str, Any]:
        """Compares the audit table with the accounts of what was acknowledged."""
        return self._audit.result()

    def steps_by_rank(self) -> dict[int, int]:
        """How many steps each worker has done, once it is done."""
        return {rank: line["steps"] for rank, line in self.done.items()}

    def bits(self) -> str:
        """SHA-256 of every weight of the model, to the bit."""
        digest = hashlib.sha256()
        for name in sorted(self._tables):
            digest.update(self._tables[name].pull(np.arange(IDS_MAX)).tobytes())
        for _, values in sorted(self._layers().items()):
            digest.update(values.numpy().tobytes())
        return digest.hexdigest()

    def close(self) -> None:
        """Disconnects."""
        self._audit.close()
        self._cluster.close()

    def _start_all(self) -> None:
        self._ready = threading.Semaphore(0)
        self._processes = [self._start(rank) for rank in range(self.workers)]
        self._threads = [threading.Thread(target=self._read, args=(rank,), daemon=True) for rank in range(self.workers)]
        for thread in self._threads:
            thread.start()

    def _start(self, rank: int) -> subprocess.Popen:
        command = [sys.executable, "-m", worker.__name__, "--endpoints", self.endpoints, "--prefix", self.name]
        command += ["--rank", str(rank), "--workers", str(self.workers), *self._common]
        command += ["--steps", str(self._steps[rank])] if rank in self._steps else []
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "GLOO_SOCKET_IFNAME": "lo"}
        environment.update(RANK=str(rank), WORLD_SIZE=str(self.workers), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(self._port))
        with open(self._errors[rank], "wb") as errors:
            return subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, env=environment, text=True
            )

    def _await_ready(self) -> bool:
        for _ in range(self.workers):
            if not self._ready.acquire(timeout=READY_SECONDS):
                self._fail(f"workers were not ready in {READY_SECONDS:.0f} s")
            if self.failure:
                return False
        return True

    def _tell_all(self, word: str) -> None:
        for process in self._processes:
            try:
                process.stdin.write(word + "\n")
                process.stdin.flush()
            except (BrokenPipeError, ValueError):
                pass  # It ended; its reader says how.

    def _read(self, rank: int) -> None:
        process = self._processes[rank]
        for line in process.stdout:
            # Gloo logs to stdout, and a kill can cut a line short.
            if not (line.startswith("{") and line.endswith("\n")):
                continue
            event = json.loads(line)
            if event["kind"] == "ready":
                if rank not in self._starting:
                    self._fail(f"worker {rank} restarted without a kill: {self._last_error(rank)}")
                self._starting.discard(rank)
                self._pids[rank] = event["pid"]
                self._ready.release()
            elif event["kind"] == "joined":
                self.first_step = event["clock"]
            elif event["kind"] == "progress":
                self._progress(rank, event)
            else:
                self.ended = time.monotonic()
                self.done[rank] = event
        if rank not in self.done:
            process.wait()
            self._fail(f"worker {rank} ended with code {process.returncode}: {self._last_error(rank)}")
            self._ready.release()

    def _last_error(self, rank: int) -> str:
        return "".join(self._errors[rank].read_text(errors="replace").strip().splitlines()[-1:])

    def _progress(self, rank: int, event: dict[str, Any]) -> None:
        with self._lock:
            self.acks[rank].extend(event["acks"])
            # A killed rank has not reported its last steps.
            self._clocks[rank] = event["clock"]
            self.steps = sum(self._clocks.values())
            losses = event["losses"]
            for step, loss in enumerate(losses, event["clock"] - len(losses)):
                self._losses[step][rank] = loss
            mean = sum(losses) / len(losses)
            self.loss = mean if np.isnan(self.loss) else 0.9 * self.loss + 0.1 * mean
            self._rows += event["rows"]
            self._recent.append((event["at"], event["rows"]))
            second = self._seconds.setdefault(int(event["at"] - self.began), [0.0, 0, 0])
            second[0] += sum(losses)
            second[1] += len(losses)
            second[2] += event["rows"]

    def _layers(self) -> dict[str, torch.Tensor]:
        if self._net.dense is None:
            return torch.load(self._shared / worker.LAYERS, weights_only=True)
        return self._net.dense.state_dict()

    def _evaluate(self) -> float:
        if self._net.dense is None:
            self._net.layers.load_state_dict(self._layers())
        return data.auc(self._test.label, model.predict(self._net, self._test))

    def _evaluate_often(self) -> None:
        while self.running():
            try:
                self.auc = self._evaluate()
            except es.EvershardError as error:
                self._fail(f"evaluation: {type(error).__name__}: {error}")
                return
            time.sleep(EVALUATE_EVERY_S)

    def _fail(self, why: str) -> None:
        with self._lock:
            self.failure = self.failure or why
