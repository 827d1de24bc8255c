"""What a Lightning ``Trainer`` remembers besides the model, its optimizers and their schedulers."""

from __future__ import annotations

import copy
from typing import Any

from evershard._frameworks.kept import Kept
from evershard._frameworks.lightning import hooks
from evershard._frameworks.lightning import private as lightning
from evershard._frameworks.lightning.stops import Stops
from evershard._frameworks.sources import Sources
from evershard._run.stored.differences import Differences
from evershard._torch.compat.local_state import state_without_wait, with_numbers
from evershard._torch.layers import only_local


class TrainerState:
    """An object for `Run.keep`, whose state is a stored format. A loaded state waits in `pending` for `apply`."""

    differences: Differences

    def __init__(self, trainer: Any, package: Any, stage: str | None, sources: Sources, stops: Stops):
        self._trainer, self._stage = trainer, stage
        self._sources = sources
        self._stops = stops
        #: Replaced when the run opens, because the module may create its attributes in ``setup()``.
        self.kept = Kept(trainer, [])
        self._package = package
        #: A logger gives these a new directory at each start, where they would forget their best files.
        self._follow_logger = [one for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", "") is None]
        #: The keys of the other checkpoint callbacks that have a new directory, and can still reach their best file.
        self._moved: set[str] = set()
        #: By path: the server-side checkpoint that has the rows of each file.
        self.files: dict[str, list[str]] = {}
        #: The counters from before the open epoch. None between epochs.
        self.before_epoch: dict[str, Any] | None = None
        self.pending: dict[str, Any] | None = None

    def state_dict(self) -> dict[str, Any]:
        if self.pending is not None:
            return self.pending
        trainer = self._trainer
        objects = {key: state for key, one in self._objects().items() if (state := state_without_wait(one))}
        return {
            "stage": self._stage,
            "before_epoch": self.before_epoch,
            "counters": lightning.save_counters(trainer),
            "has_validated": lightning.has_validated(trainer),
            "logged": lightning.save_logged(trainer),
            "objects": objects,
            "checkpointers": {one.state_key: lightning.save_checkpointer(one) for one in trainer.checkpoint_callbacks},
            "files": self.files,
            "kept": self.kept.save(),
            "sources": self._sources.trained,
            "pause": self._stops.pause,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """A new stage has loops of its own."""
        self.pending = state if state["stage"] == self._stage else None
        # Releases up to 0.9.0 stored none, and their stops are final.
        self._stops.pause = (self.pending or {}).get("pause")

    def prepare(self) -> None:
        """Takes the trainer to the start of the stored epoch, whose first hooks a restart repeats."""
        if self.pending is not None:
            self._find_moved(self.pending["objects"])
            self.files.update({**self.pending.get("files", {}), **self.files})
            self._load(self.pending["before_epoch"] or self.pending["counters"])
            if self.pending["has_validated"]:
                lightning.note_validated(self._trainer)

    def apply(self) -> None:
        """Takes the trainer to the stored point, whatever hooks have done since `prepare`."""
        if self.pending is not None:
            self._load(self.pending["counters"])
            self.before_epoch, self.pending = self.pending["before_epoch"], None

    def _find_moved(self, states: dict[str, Any]) -> None:
        """Lightning would forget their best files. They keep writing where the script says."""
        for one in self._trainer.checkpoint_callbacks:
            saved = states.get(one.state_key, {})
            is_fixed = hasattr(one, "file_exists") and one not in self._follow_logger
            if is_fixed and saved.get("dirpath", one.dirpath) != one.dirpath:
                best = saved.get("best_model_path")
                if not best or one.file_exists(best, self._trainer):
                    self._moved.add(one.state_key)

    def _load(self, counters: dict[str, Any]) -> None:
        trainer, state = self._trainer, copy.deepcopy(self.pending or {})
        lightning.load_counters(trainer, counters)
        lightning.load_logged(trainer, state["logged"])
        for one in trainer.checkpoint_callbacks:
            vars(one).update(state["checkpointers"].get(one.state_key, {}))
            if one in self._follow_logger and one.state_key in state["objects"]:
                one.dirpath = state["objects"][one.state_key]["dirpath"]
            elif one.state_key in self._moved:
                state["objects"][one.state_key]["dirpath"] = one.dirpath
        if "hooks" in state:
            hooks.load(trainer, self._package, self._for_callbacks(state["objects"]), state["hooks"], self.differences)
        for key, one in self._objects().items():
            if key in state["objects"]:
                one.load_state_dict(with_numbers(one, state["objects"][key]))
        # Releases up to 0.9.0 stored what the module's hook adds to a checkpoint.
        if state.get("module") is not None:
            trainer.lightning_module.on_load_checkpoint({**self._checkpoint(), **state["module"]})
        # Releases up to 0.8.0 stored neither.
        self.kept.load(state.get("kept", {}))
        self._sources.trained = state.get("sources", {})

    def _objects(self) -> dict[str, Any]:
        trainer = self._trainer
        plugin = trainer.precision_plugin
        # This plugin's state is that of its scaler, which can be read without a wait for the device.
        is_scaler = type(plugin).state_dict is self._package.plugins.MixedPrecision.state_dict
        others = {"precision plugin": plugin.scaler if is_scaler else plugin, "data module": trainer.datamodule}
        callbacks = {one.state_key: one for one in trainer.callbacks}
        return {**callbacks, **{key: one for key, one in others.items() if one is not None}}

    def _for_callbacks(self, objects: dict[str, Any]) -> dict[str, Any]:
        keys = [one.state_key for one in self._trainer.callbacks]
        return {**self._checkpoint(), "callbacks": {key: objects[key] for key in keys if key in objects}}

    def _checkpoint(self) -> dict[str, Any]:
        with only_local():
            layers = self._trainer.lightning_module.state_dict()
        counts = {"epoch": self._trainer.current_epoch, "global_step": self._trainer.global_step}
        return {**counts, "state_dict": layers, "optimizer_states": [], "lr_schedulers": [], "callbacks": {}}
