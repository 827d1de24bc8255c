"""Stops a start that cannot continue its run exactly, unless the script accepts that kind of difference."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from evershard.errors import InexactRestart, InvalidArgument

KINDS = ("data", "ids", "order", "position", "settings", "values")
#: A script that keeps inventing values gets no more messages than this.
_FORESEEN_MAX = 8
NEW_DATA = "give it the same data, or pass a new stage= or another name to train all of this"


def check_option(accept: object) -> None:
    if not isinstance(accept, (list, tuple, set)):
        raise TypeError(f"accept= takes a list, such as ['data'], not {accept!r}")
    if unknown := [kind for kind in accept if kind not in KINDS]:
        raise InvalidArgument(f"accept= has no kind {unknown[0]!r}: it takes {', '.join(KINDS)}")


class Differences:
    """Those of one start. A cause is a predicate whose subject is the run. `say` prints such a predicate."""

    def __init__(self, name: str, accepted: Collection[str], say: Callable[[str], None]):
        self._name = name
        self._accepted = set(accepted)
        self._say = say
        self._said: set[str] = set()
        self._foreseen = 0
        self._error: InexactRestart | None = None
        #: Why some data could not be compared, and whether samples of any data were.
        self._unchecked = ""
        self._has_checked = False
        #: As `_unchecked`, for data about which no other comparison says anything.
        self._doubt = ""
        #: The differences that are acceptable only if this start trains.
        self._new_data: list[tuple[str, object, object]] = []

    def accepts(self, kind: str) -> bool:
        return kind in self._accepted

    def accept(self, kinds: Iterable[str]) -> None:
        self._accepted.update(kinds)

    def stop(self, kind: str, cause: str, remedy: str) -> None:
        """Returns only if the script accepts this kind."""
        if kind not in self._accepted:
            text = f"run {self._name!r} {cause}: {remedy}. To continue with this difference, pass accept=[{kind!r}]"
            self._error = InexactRestart(text, kind)
            raise self._error
        if cause not in self._said:
            self._said.add(cause)
            self._say(f"{cause}, and accepts that")

    def foresee(self, cause: str, remedy: str, kind: str = "values") -> None:
        """Says that a restart would stop. This start is not affected."""
        if cause not in self._said and kind not in self._accepted and self._foreseen < _FORESEEN_MAX:
            self._said.add(cause)
            self._foreseen += 1
            self._say(f"{cause}, so a restart would stop: {remedy}")

    def compare_data(self, facts: Sequence[tuple[str, object, object]], remedy: str = NEW_DATA) -> bool:
        """A fact is a description, its stored value and its present one. Returns whether any differs."""
        self._has_checked |= any(what.startswith("the checksum") for what, _, _ in facts)
        if changes := [f"{what} was {old} and is now {new}" for what, old, new in facts if old != new]:
            self.stop("data", f"has other data than in its last start ({'; '.join(changes)})", remedy)
        return bool(changes)

    def note_unchecked(self, remedy: str) -> None:
        """Data could not be compared. `remedy` makes that possible."""
        self._unchecked = self._unchecked or remedy

    def note_doubt(self, remedy: str) -> None:
        """As `note_unchecked`, but it counts even if other data was compared."""
        self._doubt = self._doubt or remedy

    def note_new_data(self, facts: Sequence[tuple[str, object, object]]) -> None:
        """Takes facts as `compare_data` does, of data that a later loop may train."""
        self._new_data = self._new_data or list(facts)

    def require_old_data(self, must_be_sure: bool) -> None:
        """For a start that trains nothing. With new data, it would pass the old model off as its result."""
        self.compare_data(self._new_data)
        remedy = self._doubt or ("" if self._has_checked else self._unchecked)
        if remedy and must_be_sure:
            cause = "has finished before, and cannot tell whether this start has new data, which it would not train"
            self.stop("data", cause, f"for new data, pass a new stage=. To let a run compare its data, {remedy}")

    def raise_if_stopped(self) -> None:
        """A script that catches the error must not commit afterwards."""
        if self._error is not None:
            raise self._error
