"""What the ranks of a run with resident rows have in common: each applies every step to its own rows."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from evershard._step.holder import Arrival
from evershard._step.notices import Peers
from evershard._step.resident import Resident
from evershard.errors import NonFiniteGradient

if TYPE_CHECKING:
    from evershard._evershard import TableHandle
    from evershard._step.resident import Floats, Ids


class Report(NamedTuple):
    """What a rank tells the others at a tick."""

    arrival: Arrival
    must_commit: bool
    #: Those of the rank before that tick. Only the first rank's are current.
    cut_clock: int
    committed_clock: int


class Rank(Resident):
    """One of several. The ranks meet in each step (_torch/ranks/resident_steps.py) and at each tick."""

    _peers: Peers
    #: The number of the last hold whose grant the followers have got.
    granted = 0
    _is_stepping = False
    _has_failed = False

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Surrounds the part of a step in which the first rank leads, and all ranks train.

        All ranks refuse a gradient that is not finite. After any other error, their rows may differ.
        """
        self._require_equal_rows()
        self._is_stepping = True
        try:
            yield
        except NonFiniteGradient:
            self.has_open_step = False
            raise
        except BaseException:
            self._has_failed = self.has_open_step
            raise
        finally:
            self._is_stepping = False

    def train(self, items: list[tuple[TableHandle, Ids, Floats]]) -> None:
        if not self._is_stepping:
            raise RuntimeError(
                "the ranks of a run with resident rows train only through run.optimizer.step(), because the others "
                "would lack this push: use the table's own push(), or pass resident=False"
            )
        super().train(items)

    def export_rows(self, ids: Mapping[str, Ids]) -> bytes:
        """The records of these ids, by table, that the other ranks would have to pull."""
        items = [(table, ids[name]) for name, table in self.tables.items() if name in ids]
        return self._open_rows().export_rows(items)

    def import_rows(self, exported: bytes) -> None:
        self._open_rows().import_rows(exported)

    def _report(self, arrival: Arrival, must_commit: bool) -> list[Report]:
        """A collective, which returns the report of each rank."""
        self._require_equal_rows()
        # Plain tuples are shorter.
        own = (tuple(arrival), must_commit, self.cut_clock, self.committed_clock)
        gathered = map(pickle.loads, self._peers.gather(pickle.dumps(own)))
        return [Report(Arrival(*one), *rest) for one, *rest in gathered]

    def _require_equal_rows(self) -> None:
        if self._has_failed:
            raise RuntimeError("a step has failed on this rank, and perhaps not on the others: restart all ranks")
