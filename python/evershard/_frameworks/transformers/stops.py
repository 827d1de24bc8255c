"""Tells a callback's pause, as at a job's time limit, from a stop that is final.

The run records which callback has stopped the training, and in which hook. A later start calls that hook of that
callback again, with the script's values from before it, and trains on unless the answer is the same.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any, TypedDict

from evershard._frameworks.transformers import private as transformers
from evershard._run.values import variables
from evershard._run.values.keeping import Values

#: The hooks that can be called again. A stop in ``on_evaluate`` or ``on_log`` is a verdict on metrics, and is final.
_REPEATABLE = ("on_step_end", "on_epoch_end", "on_save")


class Pause(TypedDict):
    """A stored format."""

    #: Its class, and its number among the callbacks of that class.
    callback: str
    hook: str
    #: Whether it has interrupted an epoch.
    is_inside_epoch: bool
    #: Whether ``load_best_model_at_end`` has replaced the weights of the last step since.
    has_other_weights: bool
    #: The values that the hook has changed, as they were before. Release 0.9.0 stored none.
    before: bytes


class Stops:
    """Watches the callbacks of one trainer."""

    def __init__(self, trainer: Any, values: Callable[[], Values]):
        self._values = values
        self._trainer = trainer
        #: None while the trainer is not stopping, and if the stop is final.
        self.pause: Pause | None = None
        self._has_epoch_ended = False

    def call_event(self, call: Callable[..., Any], event: str, args: Any, state: Any, control: Any, **more: Any) -> Any:
        """Wraps the method of the trainer's ``CallbackHandler``."""

        def watched() -> Iterator[Any]:
            for callback in handler.callbacks:
                was_stopping = control.should_training_stop
                definer = variables.definer_of(type(callback), event) if event in _REPEATABLE else None
                is_own = definer is not None and (
                    event in vars(callback) or variables.package_of(definer) != "transformers"
                )
                before = self._values().before_hook() if is_own and not was_stopping else None
                yield callback
                if control.should_training_stop != was_stopping:
                    self.pause = None if was_stopping else self._pause_by(callback, event)
                    if self.pause is not None and before is not None:
                        self.pause["before"] = self._values().changes_since(before)
                elif was_stopping and transformers.has_lost_patience(callback):
                    self.pause = None

        handler = self._trainer.callback_handler
        if event in ("on_step_end", "on_epoch_end"):
            self._has_epoch_ended = event == "on_epoch_end"
        if not transformers.is_plain_call(call):
            return call(event, args, state, control, **more)
        return transformers.call_event(handler, watched(), event, args, state, control, **more)

    def still_stops(self, pause: Pause) -> bool:
        """Asks the callback again. One that the script has removed stops nothing."""
        trainer = self._trainer
        asked = self.callbacks_of(pause)
        self._values().preview(pause.get("before", b""))
        control = copy.copy(trainer.control)
        control.should_training_stop = False
        handler = trainer.callback_handler
        answer = transformers.call_event(handler, asked, pause["hook"], trainer.args, trainer.state, control)
        return bool(answer.should_training_stop)

    def callbacks_of(self, pause: Pause) -> list[object]:
        return [one for one in self._trainer.callback_handler.callbacks if self._label_of(one) == pause["callback"]]

    def _pause_by(self, callback: object, hook: str) -> Pause | None:
        """A callback that exports its state has a reason that outlives the process, as early stopping does."""
        state = self._trainer.state
        if hook not in _REPEATABLE or transformers.exports_state(callback) or state.global_step >= state.max_steps:
            return None
        label = self._label_of(callback)
        is_inside = not self._has_epoch_ended
        return Pause(callback=label, hook=hook, is_inside_epoch=is_inside, has_other_weights=False, before=b"")

    def _label_of(self, callback: object) -> str:
        kind = type(callback).__name__
        alike = [one for one in self._trainer.callback_handler.callbacks if type(one).__name__ == kind]
        return f"{kind}.{next((at for at, one in enumerate(alike) if one is callback), 0)}"
