"""What the ``Trainer`` of transformers remembers besides the model, its optimizer and its scheduler."""

from __future__ import annotations

import copy
import dataclasses
import json
from time import monotonic
from typing import Any

import torch

from evershard._frameworks.kept import Kept
from evershard._frameworks.sources import Sources
from evershard._frameworks.transformers import private as transformers
from evershard._frameworks.transformers.stops import Stops

#: The fields of its ``TrainerState`` that training changes. The others follow from the script.
_COUNTERS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)


@dataclasses.dataclass
class Place:
    """Where the trainer is. The names of the fields are a stored format."""

    #: The open epoch, or else the next one.
    epoch: int = 0
    is_in_epoch: bool = False
    #: Whether ``on_step_end`` and what follows it have yet to run for the last step.
    owes_step_end: bool = False
    #: Of the epoch's last step, for the log.
    gradient_norm: torch.Tensor | float | None = None
    learning_rate: float | None = None


class TrainerState:
    """An object for `Run.keep`, whose state is a stored format. A loaded state waits in `pending` for `apply`."""

    def __init__(self, trainer: Any, stage: str | None, kept: Kept, sources: Sources, stops: Stops):
        self._trainer = trainer
        self._kept = kept
        self._sources = sources
        self._stops = stops
        self._stage = stage
        self._log = _Log()
        self._arguments = {key: copy.deepcopy(one.state().get("args", {})) for key, one in self._callbacks().items()}
        self._began = monotonic()
        #: How long earlier starts had trained at their last commit.
        self.earlier_seconds = 0.0
        self.place = Place()
        #: Whether ``load_best_model_at_end`` has replaced the weights of the last step.
        self.has_other_weights = False
        self.pending: dict[str, Any] | None = None

    def state_dict(self) -> dict[str, Any]:
        if self.pending is not None:
            return self.pending
        trainer = self._trainer
        return {
            "stage": self._stage,
            "place": dict(vars(self.place)),
            "counters": {name: getattr(trainer.state, name) for name in _COUNTERS},
            "max_steps": trainer.state.max_steps,
            "control": trainer.control.state()["args"],
            "sums": transformers.save_sums(trainer),
            "log": self._log.encode(trainer.state.log_history),
            "callbacks": {key: self._save_callback(key, one) for key, one in self._callbacks().items()},
            "seconds": self.earlier_seconds + monotonic() - self._began,
            "kept": self._kept.save(),
            "sources": self._sources.trained,
            "pause": self._stops.pause,
            "has_other_weights": self.has_other_weights,
            "step_size": transformers.step_size(trainer),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """A new stage has loops of its own."""
        self.pending = state if state["stage"] == self._stage else None

    @property
    def is_in_epoch_of_older_release(self) -> bool:
        """Whether release 0.8.0, which kept no generator of the collator, has stored the pending state in an epoch."""
        return self.pending is not None and "kept" not in self.pending and self.pending["place"]["is_in_epoch"]

    def preview(self) -> None:
        """Shows the stored state to the callbacks that a restart repeats before it has arrived."""
        if self.pending is None:
            return
        trainer = self._trainer
        state = self.pending
        self.place = Place(**state["place"])
        self.earlier_seconds = state["seconds"]
        vars(trainer.state).update(state["counters"], log_history=_Log.decode(state["log"]))
        vars(trainer.control).update(state["control"])
        transformers.load_sums(trainer, state["sums"])
        for key, one in self._callbacks().items():
            if key in state["callbacks"]:
                _load_callback(one, copy.deepcopy(state["callbacks"][key]))
        # Releases up to 0.8.0 stored none of these.
        self._kept.load(state.get("kept", {}))
        self._sources.trained = state.get("sources", {})
        self._stops.pause = state.get("pause")
        # Release 0.9.0 stored it only in a pause.
        holder = state if "has_other_weights" in state else state.get("pause") or {}
        self.has_other_weights = holder.get("has_other_weights", False)
        # The script may have another limit now. A callback that stopped the training before the old one still counts.
        step = trainer.state.global_step
        if not self.place.owes_step_end and step >= min(state["max_steps"], trainer.state.max_steps):
            trainer.control.should_training_stop = step >= trainer.state.max_steps

    def apply(self) -> None:
        """Takes the trainer to the stored point, whatever callbacks have done since `preview`."""
        self.preview()
        self.pending = None

    def freeze(self) -> None:
        """Makes later commits store the state as it is now, so that a restart repeats what follows."""
        self.pending = self.state_dict()

    def _callbacks(self) -> dict[str, Any]:
        """Those that export a state, by their class and their number within it."""
        found: dict[str, list[Any]] = {}
        for one in self._trainer.callback_handler.callbacks:
            if transformers.exports_state(one):
                found.setdefault(type(one).__name__, []).append(one)
        return {f"{name}.{at}": one for name, some in found.items() for at, one in enumerate(some)}

    def _save_callback(self, key: str, callback: Any) -> dict[str, Any]:
        """Its arguments are the script's to choose, except those that training has changed."""
        state = copy.deepcopy(callback.state())
        initial = self._arguments.get(key, {})
        changed = {name: one for name, one in state.get("args", {}).items() if repr(one) != repr(initial.get(name))}
        return {"args": changed, "attributes": state.get("attributes", {})}


def _load_callback(callback: Any, state: dict[str, Any]) -> None:
    """In place, because the script may refer to it."""
    if state["args"]:
        arguments = {**callback.state()["args"], **state["args"]}
        vars(callback).update(vars(type(callback)(**arguments)))
    for name, value in state["attributes"].items():
        setattr(callback, name, value)


class _Log:
    """The log's history as lines of JSON. It grows for weeks, so a commit encodes only its new entries."""

    def __init__(self) -> None:
        self._lines = b""
        self._count = 0
        self._last: object = None

    def encode(self, entries: list[dict[str, Any]]) -> bytes:
        if len(entries) < self._count or (self._count and entries[self._count - 1] is not self._last):
            self._lines = b""
            self._count = 0
        if new := entries[self._count :]:
            self._lines += "".join(json.dumps(one, default=_plain) + "\n" for one in new).encode()
            self._count = len(entries)
            self._last = new[-1]
        return self._lines

    @staticmethod
    def decode(lines: bytes) -> list[dict[str, Any]]:
        return [json.loads(line) for line in lines.splitlines()]


def _plain(value: object) -> object:
    """For a logged value that JSON lacks, such as a tensor."""
    return value.tolist() if hasattr(value, "tolist") else repr(value)
