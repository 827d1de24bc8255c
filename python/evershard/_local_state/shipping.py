"""Takes the shards of a recorded state from their ranks to the first one, only when a commit needs them."""

from __future__ import annotations

import threading

import numpy as np

from evershard._local_state.board import Board
from evershard._local_state.state import Shards
from evershard._local_state.store import Store
from evershard._local_state.team import Team
from evershard.errors import AlreadyClosed


class Shipping:
    """For one background thread of each rank. The training thread creates and closes it."""

    def __init__(self, team: Team, store: Store, run: str):
        self._rank = team.rank
        self._stopped = threading.Event()
        self._board = Board(team, store, f"{run}/shards", self._require_running)
        self._board.connect()

    def send(self, clock: int, shards: Shards, stopped: threading.Event) -> None:
        """For a rank other than the first. Its `Shards.own` must be one buffer."""
        self._stopped = stopped
        version = shards.division.version_of(self._rank)
        if shards.division.of_ranks.index(version) == self._rank:
            self._board.transfer(f"{clock}/{version}", shards.own[0], self._rank, [0])

    def receive(self, clock: int, shards: Shards, places: dict[int, np.ndarray], stopped: threading.Event) -> None:
        """Fills the places of these versions."""
        self._stopped = stopped
        for version, place in places.items():
            self._board.transfer(f"{clock}/{version}", place, shards.division.of_ranks.index(version), [0])

    def close(self) -> None:
        self._board.close()

    def _require_running(self) -> None:
        if self._stopped.is_set():
            raise AlreadyClosed("the worker has stopped before its last steps were committed: start it again")
