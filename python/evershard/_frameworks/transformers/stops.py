"""Finds the hook that has stopped the trainer, and calls it again in a later start. See ../pauses.py."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

from evershard._frameworks import pauses
from evershard._frameworks.transformers import private as transformers

#: The hooks that can be called again. A stop in ``on_evaluate`` or ``on_log`` is a verdict on metrics, and is final.
_REPEATABLE = ("on_step_end", "on_epoch_end", "on_save")


class Pause(pauses.Pause):
    """A stored format."""

    #: Whether it has interrupted an epoch.
    is_inside_epoch: bool


class Stops(pauses.Pauses[Pause]):
    """Watches the callbacks of one trainer."""

    def __init__(self, trainer: Any, if_stopped: str | None):
        super().__init__(lambda: trainer.callback_handler.callbacks, if_stopped)
        self._trainer = trainer
        self._has_epoch_ended = False

    def call_event(self, call: Callable[..., Any], event: str, args: Any, state: Any, control: Any, **more: Any) -> Any:
        """Wraps the method of the trainer's ``CallbackHandler``."""

        def watched() -> Iterator[Any]:
            for callback in handler.callbacks:
                was_stopping = control.should_training_stop
                is_own = event in _REPEATABLE and pauses.is_own(callback, event, ["transformers"])
                before = self.controls.values().before_hook() if is_own and not was_stopping else None
                yield callback
                if control.should_training_stop != was_stopping:
                    self.pause = None if was_stopping else self._pause_by(callback, event)
                    if self.pause is not None and before is not None:
                        self.pause["before"] = self.controls.values().changes_since(before)
                elif was_stopping and transformers.has_lost_patience(callback):
                    self.pause = None

        handler = self._trainer.callback_handler
        if event in ("on_step_end", "on_epoch_end"):
            self._has_epoch_ended = event == "on_epoch_end"
        if not transformers.is_plain_call(call):
            return call(event, args, state, control, **more)
        return transformers.call_event(handler, watched(), event, args, state, control, **more)

    def still_stops(self, pause: Pause) -> bool:
        """Asks the callback again."""
        trainer = self._trainer
        asked = self.callbacks_of(pause)
        self.controls.values().preview(pause.get("before", b""))
        control = copy.copy(trainer.control)
        control.should_training_stop = False
        handler = trainer.callback_handler
        answer = transformers.call_event(handler, asked, pause["hook"], trainer.args, trainer.state, control)
        return bool(answer.should_training_stop)

    def may_continue(self) -> bool:
        return super().may_continue() and self._trainer.state.global_step < self._trainer.state.max_steps

    def _pause_by(self, callback: object, hook: str) -> Pause | None:
        """A callback that exports its state has a reason that outlives the process, as early stopping does."""
        state = self._trainer.state
        if hook not in _REPEATABLE or transformers.exports_state(callback) or state.global_step >= state.max_steps:
            return None
        label = self.label_of(callback)
        is_inside = not self._has_epoch_ended
        return Pause(callback=label, hook=hook, is_inside_epoch=is_inside, before=b"")
