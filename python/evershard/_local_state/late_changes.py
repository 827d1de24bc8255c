"""Stops a restart under `resume` that would lose what the script had changed between a tick and the next step.

The state is that of the tick. A restart repeats the code at the top of a loop's body, but not the code at its end, and
only the restart shows which it was. So the worker notes the clocks of such changes on the cluster, and a start at one
of them must repeat them. Changes after consecutive ticks share a note. That note is a stored format.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import NamedTuple

from evershard._local_state.objects import Objects
from evershard._local_state.snapshot import Snapshot
from evershard._local_state.store import Store
from evershard._torch.compat import private
from evershard.errors import LoopWarning

_PARAMETERS = "parameters"


class _Versions(NamedTuple):
    #: Those of the schedulers.
    epochs: list[object]
    #: How often each parameter was written.
    writes: list[int]


class _Note(NamedTuple):
    #: `_PARAMETERS`, and the class names of schedulers.
    changed: list[str]
    first_clock: int
    #: None while each tick is followed by these changes.
    last_clock: int | None


class LateChanges:
    """Follows the load of the state. With `accepts_loss`, a start need not repeat anything."""

    def __init__(self, store: Store, objects: Objects, clock: int, accepts_loss: bool):
        self._store = store
        self._objects = objects
        self._accepts_loss = accepts_loss
        found = store.table.read_own(store.rank)
        self._note = _Note(**found) if found else None
        self._clock = clock
        #: The clock at which the script has last made the changes of the note.
        self._changed_at = clock
        self._before: _Versions | None = self._versions()
        #: What this start has changed before its first step, or has been warned of. None until that step.
        self._known: set[str] | None = None

    def after_tick(self, clock: int) -> None:
        self._clock = clock
        self._before = self._versions()

    def before_lookup(self, last_copy: Callable[[], bytes | None]) -> None:
        before, self._before = self._before, None
        if before is None:
            return
        changed = self._changes(before)
        if self._known is None:
            self._check_start(changed)
            self._known = set(changed)
            return
        if _PARAMETERS in changed and not self._is_habit(changed) and self._are_written_back(before, last_copy()):
            changed.remove(_PARAMETERS)
        self._record(changed)
        if not self._known.issuperset(changed):
            self._known.update(changed)
            warnings.warn(
                f"the script has changed its {' and '.join(changed)} between worker.tick() and the next step, so a "
                "restart at this clock stops unless it repeats that change: make it before tick()",
                LoopWarning,
                stacklevel=2,
            )

    def before_leave(self) -> None:
        """After its last loop, a script may change parameters only to export them."""
        if self._before is None or self._known is None:
            return
        changed = self._changes(self._before)
        self._record([name for name in changed if self._is_habit(changed) or name != _PARAMETERS])

    def _is_habit(self, changed: list[str]) -> bool:
        return self._note is not None and self._note.last_clock is None and self._note.changed == changed

    def _versions(self) -> _Versions:
        epochs = [one.last_epoch for one in self._objects.schedulers()]
        return _Versions(epochs, list(map(private.version_of, self._objects.parameters)))

    def _changes(self, before: _Versions) -> list[str]:
        now = self._versions()
        epochs = zip(self._objects.schedulers(), before.epochs, now.epochs)
        names = {type(scheduler).__name__ for scheduler, old, new in epochs if old != new}
        return sorted(names if now.writes == before.writes else {*names, _PARAMETERS})

    def _are_written_back(self, before: _Versions, copy: bytes | None) -> bool:
        """A script may swap in other weights for a validation, and swap back."""
        pairs = zip(self._objects.parameters, before.writes)
        written = {parameter for parameter, writes in pairs if private.version_of(parameter) != writes}
        return copy is not None and self._objects.are_as_in(Snapshot(copy), written)

    def _check_start(self, changed: list[str]) -> None:
        note = self._note
        if note is None:
            return
        last_clock = self._clock if note.last_clock is None else note.last_clock
        applies = note.first_clock <= self._clock <= last_clock and not self._accepts_loss
        if applies and (missing := [name for name in note.changed if name not in changed]):
            raise RuntimeError(
                f"job {self._store.job!r} had changed its {' and '.join(missing)} after the tick of clock "
                f"{self._clock}, and this start would lose that: make that change once after resume(), and from now "
                "on before worker.tick(). To continue without it, pass if_lost='continue'"
            )
        # Another start at this clock must repeat them too.
        self._write(_Note(note.changed, self._clock, self._clock) if applies else None)

    def _record(self, changed: list[str]) -> None:
        note = self._note
        if changed:
            if note is not None and note.changed == changed and self._changed_at == self._clock - 1:
                self._write(note._replace(last_clock=None))
            else:
                self._write(_Note(changed, self._clock, self._clock))
            self._changed_at = self._clock
        elif note is not None and note.last_clock is None:
            self._write(note._replace(last_clock=self._changed_at))

    def _write(self, note: _Note | None) -> None:
        if note != self._note:
            self._store.table.write_own(self._store.rank, {} if note is None else note._asdict())
            self._note = note
