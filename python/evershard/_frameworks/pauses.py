"""Tells a callback's pause, as at a job's time limit, from a stop that is final.

The run records which callback has stopped the training, and in which hook. A later start calls that hook of that
callback again, with the script's values from before it, and trains on unless the answer is the same.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Generic, TypedDict, TypeVar

from evershard._run.start.driver import Controls
from evershard._torch.compat import variables


class Pause(TypedDict):
    """A stored format, which each trainer extends."""

    #: Its class, and its number among the callbacks of that class.
    callback: str
    hook: str
    #: The values that have changed since the hook began, as they were before. Release 0.9.0 stored none.
    before: bytes


P = TypeVar("P", bound=Pause)


def is_own(callback: object, hook: str, libraries: Collection[str]) -> bool:
    """Whether the hook's code is from outside these packages."""
    definer = variables.definer_of(type(callback), hook)
    return definer is not None and (hook in vars(callback) or variables.package_of(definer) not in libraries)


class Pauses(Generic[P]):
    """Those of one start. `callbacks` returns the trainer's, and `if_stopped` is the option of `run_trainer`."""

    controls: Controls

    def __init__(self, callbacks: Callable[[], Sequence[object]], if_stopped: str | None):
        self._callbacks = callbacks
        self.if_stopped = if_stopped
        #: None while the trainer is not stopping, and if the stop is final.
        self.pause: P | None = None
        #: Whether the callback that has stopped the last start lets this one continue. None before it is asked.
        self.continues: bool | None = None

    def label_of(self, callback: object) -> str:
        kind = type(callback).__name__
        alike = [one for one in self._callbacks() if type(one).__name__ == kind]
        return f"{kind}.{next((at for at, one in enumerate(alike) if one is callback), 0)}"

    def callbacks_of(self, pause: Pause) -> list[object]:
        """Empty if the script has removed that callback, which then stops nothing."""
        return [one for one in self._callbacks() if self.label_of(one) == pause["callback"]]

    def start_again(self) -> None:
        """Precedes the loops of a restart. The callback may count the steps of one start."""
        if self.if_stopped == "continue" and self.pause is not None:
            for callback in self.callbacks_of(self.pause):
                self.controls.values().start_again(callback)

    def may_continue(self) -> bool:
        """Release 0.9.0 did not keep a callback's counters, so asking it again would end an early stopping."""
        if self.pause is None:
            return False
        return self.if_stopped == "continue" or (self.if_stopped is None and "before" in self.pause)

    def ask_again(self, still_stops: Callable[[P], bool]) -> bool:
        """Precedes the arrival of a restart, which undoes whatever the question changes. All ranks must call this."""
        if self.continues is None and self.pause is not None and self.may_continue():
            self.continues = not self.controls.load().committer.on_any_rank(still_stops(self.pause))
        return bool(self.continues)

    def end(self, step: int) -> bool:
        """Follows that arrival. Reports the answer, and returns whether the training continues."""
        if self.pause is None:
            return False
        outcome = {
            None: ": if that was a time limit, pass if_stopped='continue' to run_trainer()",
            False: ", which still stops it",
            True: ", which now lets it continue",
        }[self.continues]
        self.controls.say(f"was stopped at step {step} by {self.pause['callback'].rpartition('.')[0]}{outcome}")
        if self.continues:
            self.pause = None
        return bool(self.continues)
