"""Records the nodes that an operator kills while the demo trains on an existing cluster."""

from __future__ import annotations

import contextlib
import pathlib
import subprocess
import threading
import time
from typing import Any

from evershard.demo.kills import Kill, RankKill, ctl_json
from evershard.demo.training import Training

POLL_S = 0.5


class Watcher(threading.Thread):
    """Fills `kills` as `Killer` does, until the training ends. Nodes that were down at the start do not count."""

    def __init__(self, ctl: pathlib.Path, training: Training):
        super().__init__(name="watcher", daemon=True)
        self.kills: list[Kill] = []
        self.rank_kills: list[RankKill] = []
        self.failure: str | None = None
        self._ctl, self._training = ctl, training
        self._live: dict[int, dict[str, Any]] = {}
        self._polled = 0.0

    def run(self) -> None:
        while self._training.running():
            # A poll can reach the node that is being killed. The next one asks another.
            with contextlib.suppress(RuntimeError, subprocess.TimeoutExpired):
                self._poll()
            time.sleep(POLL_S)

    def _poll(self) -> None:
        now = time.monotonic()
        status = ctl_json(self._ctl, self._training.endpoints, "status", "--no-digest")
        live = {node["id"]: node for node in status["nodes"] if node["uptime_ms"] is not None}
        for number, before in self._live.items():
            # A supervisor can restart a node between two polls.
            if number not in live or live[number]["uptime_ms"] < before["uptime_ms"]:
                step = self._training.clock()
                self.kills.append(Kill(number, pid=0, led=before["leads"], at=self._polled, step=step))
        self._live, self._polled = live, now
        for kill in self.kills:
            if kill.caught_up_at is None and kill.node in live:
                kill.started_at = kill.started_at or now
                if ctl_json(self._ctl, self._training.endpoints, "health")["exit_code"] == 0:
                    kill.caught_up_at = time.monotonic()
