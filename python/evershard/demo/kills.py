"""Kills the busiest leader while the workers train, and brings it back; again and again.

Each round: wait for its moment in the training; SIGKILL the node that leads the most shards; wait until every shard has
a leader elsewhere; leave the node dead a while; start it again; wait until its replicas have caught up. A minority is
dead at any time, so nothing may be lost.

Between these rounds it kills DDP ranks, and waits until the restarted ranks train again.

Not here: what the workers saw of it (training.py, report.py).
"""

from __future__ import annotations

import collections
import dataclasses
import json
import pathlib
import subprocess
import threading
import time
from typing import Any, Optional

import evershard as es

from evershard.demo.training import Training

DEAD_S = 2.0
RECOVER_SECONDS = 90.0
POLL_S = 0.1
FIRST_AT, LAST_AT = 0.15, 0.75


@dataclasses.dataclass
class Kill:
    """One kill; times are of the monotonic clock."""

    node: int
    pid: int
    led: int
    at: float
    step: int
    leaders_back_at: Optional[float] = None
    started_at: Optional[float] = None
    caught_up_at: Optional[float] = None


@dataclasses.dataclass
class RankKill:
    """The kill of a DDP rank. The restarted ranks continued at `resumed_step`, and had all trained by `resumed_at`."""

    rank: int
    at: float
    resumed_step: Optional[int] = None
    resumed_at: Optional[float] = None


class Killer(threading.Thread):
    """Carries out the kills. `failure` says why it gave up, None when it did not."""

    def __init__(self, cluster: es.LocalCluster, ctl: pathlib.Path, training: Training, kills: int, rank_kills: int = 0):
        super().__init__(name="killer", daemon=True)
        self.kills: list[Kill] = []
        self.rank_kills: list[RankKill] = []
        self.failure: Optional[str] = None
        self._cluster = cluster
        self._ctl = ctl
        self._training = training
        span = LAST_AT - FIRST_AT
        self._rounds = [(FIRST_AT + span * number / max(kills - 1, 1), self._round) for number in range(kills)]
        self._rounds += [(FIRST_AT + span * (number + 0.25) / rank_kills, self._rank_round) for number in range(rank_kills)]

    def run(self) -> None:
        try:
            for moment, carry_out in sorted(self._rounds, key=lambda planned: planned[0]):
                self._wait("the training's next moment", lambda: self._training.progress() >= moment, None)
                if not self._training.running():
                    return
                carry_out()
        except Exception as error:  # Whatever it is, the demo must say so.
            self.failure = f"{type(error).__name__}: {error}"

    def _round(self) -> None:
        node, led = self._busiest()
        kill = Kill(node, self._cluster.pid(node), led, time.monotonic(), self._training.clock())
        self._cluster.kill_node(node)
        self.kills.append(kill)
        self._wait("new leaders", lambda: self._leads_nothing(node), RECOVER_SECONDS)
        kill.leaders_back_at = time.monotonic()
        time.sleep(DEAD_S)
        self._cluster.start_node(node)
        kill.started_at = time.monotonic()
        self._wait(f"node {node} to catch up", self._caught_up, RECOVER_SECONDS)
        kill.caught_up_at = time.monotonic()

    def _rank_round(self) -> None:
        training = self._training
        kill = RankKill(len(self.rank_kills) % training.workers, time.monotonic())
        self.rank_kills.append(kill)
        training.kill_rank(kill.rank)
        counts = {rank: len(acks) for rank, acks in training.acks.items()}

        def all_train() -> bool:
            return all(len(training.acks[rank]) > count for rank, count in counts.items())

        self._wait("the restarted ranks to train", all_train, RECOVER_SECONDS)
        if training.failure is None:
            kill.resumed_step, kill.resumed_at = training.first_step, time.monotonic()

    def _busiest(self) -> tuple[int, int]:
        led = collections.Counter(leaders(self._cluster).values())
        led.pop(0, None)
        if not led:
            raise RuntimeError("no shard has a known leader")
        return led.most_common(1)[0]

    def _leads_nothing(self, node: int) -> bool:
        return all(leader not in (0, node) for leader in leaders(self._cluster).values())

    def _caught_up(self) -> bool:
        """Every replica of every shard has applied what its leader had committed when we looked."""
        before = self._status()
        committed = {shard["id"]: max(r["committed"] or 0 for r in shard["replicas"]) for shard in before["shards"]}
        deadline = time.monotonic() + 3.0
        while time.monotonic() < deadline:
            if all(
                sum((r["applied"] or -1) >= committed[shard["id"]] for r in shard["replicas"]) == len(before["nodes"])
                for shard in self._status()["shards"]
            ):
                return True
            time.sleep(POLL_S)
        return False

    def _status(self) -> dict[str, Any]:
        return ctl_json(self._ctl, ",".join(self._cluster.endpoints), "status", "--no-digest")

    def _wait(self, what: str, condition, seconds: Optional[float]) -> None:
        deadline = None if seconds is None else time.monotonic() + seconds
        while self._training.running():
            if condition():
                return
            if deadline is not None and time.monotonic() > deadline:
                raise RuntimeError(f"waited {seconds:.0f} s for {what}")
            time.sleep(POLL_S)
        if self._training.failure is None and deadline is not None:
            raise RuntimeError(f"the training ended before {what}")


def leaders(cluster: es.Cluster) -> dict[int, int]:
    """Leader node by shard, 0 where it is not known."""
    return {shard["id"]: shard["leader"] for shard in cluster.routing()["shards"]}


def ctl_json(ctl: pathlib.Path, endpoints: str, *command: str) -> dict[str, Any]:
    """Runs evershardctl and gives what it printed; `exit_code` is added to it.

    Raises:
        RuntimeError: it printed no JSON.
    """
    done = subprocess.run(
        [str(ctl), "--endpoints", endpoints, *command, "--output", "json"],
        capture_output=True,
        text=True,
        timeout=RECOVER_SECONDS,
        check=False,
    )
    try:
        return {**json.loads(done.stdout), "exit_code": done.returncode}
    except ValueError:
        raise RuntimeError(f"evershardctl {' '.join(command)}: exit {done.returncode}: {done.stderr.strip()}") from None
