"""What the loops tell the part of a run that keeps the script's own values. See values/keeping.py."""

from __future__ import annotations

from typing import Any, Protocol

from evershard._run.stored.position import Place


class ScriptValues(Protocol):
    """Unlike an observer, it changes the script: a restart writes values back at several of these points.

    A `loop` is a `Loop`, which this module cannot import.
    """

    def state_dict(self) -> dict[str, Any]:
        """That of the latest `before_commit`."""

    def load_state_dict(self, state: dict[str, Any], is_same_stage: bool = True) -> None:
        """Changes nothing in the script yet."""

    def enter(self, thread: int) -> None:
        """The script, which runs on `thread`, asks for the first item of a loop over epochs or batches."""

    def check_data(self, has_epochs_left: bool) -> None:
        """Compares the data of earlier epochs with what the script has in the same variable now."""

    def skip(self, place: Place, is_outer: bool) -> None:
        """A restart skips this loop."""

    def begin_outer(self) -> None:
        """An outermost loop begins, and is not skipped."""

    def end_outer(self, outer: int) -> None:
        """A loop over epochs ends."""

    def begin_epoch(self, place: Place, is_last: bool) -> None:
        """Precedes the script's code for an epoch."""

    def begin_loop(self, loop: Any) -> None:
        """Precedes the arrival of a restart at this loop."""

    def start_loop(self, loop: Any, is_resumed: bool) -> None:
        """Precedes the first use of its data."""

    def after_first_read(self) -> None:
        """The script is about to get that batch."""

    def end_loop(self, loop: Any) -> None:
        """Precedes the commit of a ``break``."""

    def put_back(self) -> None:
        """A restart is where its state was saved."""

    def before_commit(self) -> None:
        """Finds the values that this commit stores."""

    def after_commit(self) -> None:
        """All ranks call this together."""

    def freeze(self, has_changed: bool) -> None:
        """Later commits store the values of now if the script `has_changed` them, or else those of the last commit."""

    def close(self) -> None:
        """The last call, also after an error."""
