"""Finds the hook that has set ``trainer.should_stop``, and calls it again in a later start. See ../pauses.py.

After a stop inside an epoch, Lightning validates and ends that epoch. An undisturbed fit does neither, so the run
commits none of it, and a later start continues from the commit of the last batch.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from evershard._frameworks import pauses
from evershard._frameworks.kept import copied
from evershard._frameworks.lightning import private as lightning
from evershard._run.values.records import Entry

_BATCH_START = "on_train_batch_start"
BATCH_END = "on_train_batch_end"
_EPOCH_END = "on_train_epoch_end"
#: The hooks that can be called again. A stop in a hook of the validation is a verdict on metrics, and is final.
_REPEATABLE = (_BATCH_START, BATCH_END, _EPOCH_END)
#: These precede a repeated hook, because they may read the clock for it.
_OPENING = {BATCH_END: _BATCH_START, _EPOCH_END: "on_train_epoch_start"}
_LIBRARIES = ("lightning", "pytorch_lightning", "evershard")
#: In place of a callback's label.
_MODULE = "the module."


class Pause(pauses.Pause):
    """A stored format."""

    #: What the hook has got: the tensors and numbers of its arguments, and the trainer's counters and metrics.
    arguments: list[object]
    trainer: dict[str, Any]
    #: Whether its commit follows ``on_train_batch_end`` of the checkpoint callbacks.
    has_checkpointed: bool


class Stops(pauses.Pauses[Pause]):
    """Watches the callbacks and the module of one fit."""

    def __init__(self, trainer: Any, package: Any, if_stopped: str | None):
        super().__init__(lambda: trainer.callbacks, if_stopped)
        self._trainer = trainer
        self._package = package
        #: Those of the current hook of a batch.
        self.arguments: tuple[object, ...] = ()
        #: By the profiler's name of a hook: the owners that share that name, in the order of their calls.
        self._hooks: dict[str, tuple[Iterator[object], str]] = {}
        #: The script's values before the hook of a new pause.
        self._before: list[Entry] | None = None
        #: Whether a pause waits for the end of an accumulation.
        self._is_waiting = False
        #: Whether a pause has ended the loop over the batches.
        self.has_cut_epoch = False

    def __deepcopy__(self, memo: object) -> Stops:
        return self

    def find_hooks(self) -> None:
        """Follows the load of the run's state."""
        trainer = self._trainer
        owners: dict[tuple[str, str], list[object]] = {}
        for one, hook in itertools.product(self._owners(), (*_REPEATABLE, "on_validation_end")):
            is_postponed = hook == BATCH_END and one in trainer.checkpoint_callbacks
            if not is_postponed:
                owners.setdefault((lightning.action_of(trainer, one, hook), hook), []).append(one)
        self._hooks = {
            action: (itertools.cycle(alike), hook)
            for (action, hook), alike in owners.items()
            if any(self._is_early_stopping(one) or self._is_repeatable(one, hook) for one in alike)
        }

    def profile(self, original: Callable[[str], Any], action: str) -> Any:
        """Wraps the method of the trainer's profiler, which surrounds each call of a hook."""
        if action not in self._hooks:
            return original(action)
        owners, hook = self._hooks[action]
        return self.watching(next(owners), hook, original(action))

    @contextlib.contextmanager
    def watching(self, owner: object, hook: str, inner: Any = None) -> Iterator[object]:
        """Surrounds one hook, and the `inner` context. Without that, the batch has committed already."""
        trainer = self._trainer
        was_stopping = trainer.should_stop
        is_verdict = self._is_early_stopping(owner)
        may_pause = not was_stopping and self.if_stopped != "finish" and self._is_repeatable(owner, hook)
        before = self.controls.values().before_hook() if may_pause else None
        # The hook may reset metrics. A copy at each batch would be too slow.
        seen = self._save_trainer() if may_pause and hook == _EPOCH_END else None
        if is_verdict:
            # Otherwise its verdict would not show beside a pause.
            trainer.should_stop = False
        with inner or contextlib.nullcontext() as entered:
            yield entered
        if is_verdict:
            self.pause = None if trainer.should_stop else self.pause
            trainer.should_stop = trainer.should_stop or was_stopping
        elif trainer.should_stop and not was_stopping:
            self.pause = None
            if may_pause and not self._has_state(owner):
                self._before = before
                self.pause = Pause(
                    callback=_MODULE if owner is trainer.lightning_module else self.label_of(owner),
                    hook=hook,
                    before=b"",
                    arguments=[] if hook == _EPOCH_END else list(map(_without_text, self.arguments)),
                    trainer=seen or self._save_trainer(),
                    has_checkpointed=inner is None,
                )

    def await_step(self, has_stepped: bool) -> None:
        """No commit could record a pause inside an accumulation, and a budget of batches would stop there again."""
        is_pausing = self.pause is not None and (self._trainer.should_stop or self._is_waiting)
        self._is_waiting = False
        if is_pausing and self.if_stopped == "continue":
            self._trainer.should_stop = has_stepped
            self._is_waiting = not has_stepped

    def settle(self) -> bool:
        """Precedes a commit. Returns whether there is a new pause to store."""
        if self.pause is None or self._is_waiting:
            return False
        before = self._before
        self._before = None
        if not self._trainer.should_stop or (before is not None and lightning.is_at_limit(self._trainer)):
            self.pause = None
        elif before is not None:
            self.pause["before"] = self.controls.values().changes_since(before)
        return self.pause is not None and before is not None

    def note_cut(self, cleanup: contextlib.ExitStack) -> None:
        """Follows the commits of a batch. A later start knows only the checkpoint files that exist now."""
        self.arguments = ()
        if self.pause is None or self.has_cut_epoch:
            return
        self.pause["has_checkpointed"] = False
        if lightning.stops_now(self._trainer):
            self.has_cut_epoch = True
            cleanup.enter_context(lightning.wrapping(self._trainer.strategy, "remove_checkpoint", lambda *_: None))

    def ask(self) -> bool:
        """Returns whether the fit continues after a pause. The trainer's counters stay as they are."""
        return self.ask_again(self._still_stops)

    def _still_stops(self, pause: Pause) -> bool:
        trainer = self._trainer
        hook = pause["hook"]
        asked = self._asked_for(pause)
        counters = lightning.save_counters(trainer)
        arguments = trainer.strategy.batch_to_device(pause["arguments"])
        # No arrival restores the attributes that start again, and a budget must not pay for the question.
        fresh = [(one, dict(vars(one))) for one in self.callbacks_of(pause) if self.if_stopped == "continue"]
        try:
            self._load_trainer(pause["trainer"])
            for owner in asked if hook in _OPENING else ():
                lightning.call_hook(trainer, owner, _OPENING[hook], *arguments[1:])
            self.controls.values().preview(pause["before"])
            self._load_trainer(pause["trainer"])
            for owner in asked:
                lightning.call_hook(trainer, owner, hook, *arguments)
            return bool(trainer.should_stop)
        except Exception as error:
            if self.if_stopped != "continue":
                cause = f"was stopped in {hook}(), and calling that again raises {error!r}"
                remedy = "pass if_stopped='continue' to run_trainer() if that was a time limit, or else 'finish'"
                self.controls.differences.stop("values", cause, remedy)
            return False
        finally:
            lightning.load_counters(trainer, counters)
            for callback, attributes in fresh:
                vars(callback).update(attributes)

    def _asked_for(self, pause: Pause) -> list[object]:
        """At the end of an epoch, the pause has hidden the verdicts of the later hooks, so they are asked too."""
        asked = [self._trainer.lightning_module] if pause["callback"] == _MODULE else self.callbacks_of(pause)
        if pause["hook"] != _EPOCH_END or not asked:
            return asked
        owners = self._owners()
        later = owners[owners.index(asked[0]) + 1 :]
        return asked + [one for one in later if self._is_repeatable(one, _EPOCH_END) and not self._has_state(one)]

    def _owners(self) -> list[object]:
        return [*self._trainer.callbacks, self._trainer.lightning_module]

    def _is_early_stopping(self, owner: object) -> bool:
        return isinstance(owner, self._package.callbacks.EarlyStopping)

    def _is_repeatable(self, owner: object, hook: str) -> bool:
        is_timer = isinstance(owner, self._package.callbacks.Timer) and hook != _BATCH_START
        is_own = is_timer or pauses.is_own(owner, hook, _LIBRARIES)
        return hook in _REPEATABLE and is_own and not self._is_early_stopping(owner)

    def _has_state(self, owner: Any) -> bool:
        """Its reason outlives the process. That of a ``Timer`` too, but Lightning resumes it with a higher limit."""
        is_exempt = owner is self._trainer.lightning_module or isinstance(owner, self._package.callbacks.Timer)
        return not is_exempt and bool(owner.state_dict())

    def _save_trainer(self) -> dict[str, Any]:
        trainer = self._trainer
        counters = {**lightning.save_counters(trainer), "should_stop": False}
        state = {"counters": counters, "logged": lightning.save_logged(trainer)}
        return {key: copied(one) for key, one in {**state, "metrics": lightning.save_metrics(trainer)}.items()}

    def _load_trainer(self, state: dict[str, Any]) -> None:
        state = copy.deepcopy(state)
        lightning.load_counters(self._trainer, state["counters"])
        lightning.load_logged(self._trainer, state["logged"])
        lightning.load_metrics(self._trainer, state["metrics"])


def _without_text(value: object) -> object:
    """A copy of its tensors and numbers. Text may be confidential, and other objects cannot be stored."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone() if value.layout == torch.strided else None
    if isinstance(value, Mapping):
        return {key: _without_text(one) for key, one in value.items() if isinstance(key, (str, int))}
    if isinstance(value, (list, tuple)):
        return list(map(_without_text, value))
    return value if isinstance(value, (int, float)) else None
