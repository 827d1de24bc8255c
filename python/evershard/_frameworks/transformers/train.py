"""Makes ``Trainer.train()`` of transformers the loops of a `Run`.

Each step is committed just before ``on_step_end``. What reads the weights then follows, and a restart repeats it::

    on_epoch_begin -> [ batches -> step -> COMMIT -> on_step_end -> log, evaluate, save ] ...
                   -> on_epoch_end -> log, evaluate, save -> COMMIT
    summary -> load the best model -> on_train_end -> COMMIT, which stores the state from before the summary
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.hooks import RemovableHandle

from evershard._frameworks import watched
from evershard._frameworks.kept import Kept
from evershard._frameworks.lightning.private import wrap, wrapping
from evershard._frameworks.sources import Sources
from evershard._frameworks.transformers import checks as transformers_checks
from evershard._frameworks.transformers import data as transformers_data
from evershard._frameworks.transformers import private as transformers
from evershard._frameworks.transformers.state import Place, TrainerState
from evershard._frameworks.transformers.stops import Stops
from evershard._run.loaders.loader_traits import length_of
from evershard._run.loop.commit import Committer
from evershard._run.loop.progress import Progress
from evershard._run.run import Run
from evershard._run.start.driver import Controls
from evershard._run.stored import saved
from evershard._run.values.search import Scope
from evershard._torch.grad import Handle, local_optimizers
from evershard._torch.layers import exports
from evershard._torch.layers import state as module_state
from evershard._torch.optim import Optimizer
from evershard.cluster import Cluster


def attach(trainer: Any, cluster: Cluster, name: str, rule: Any, options: dict[str, Any]) -> None:
    if note := transformers.check_versions():
        print(note, file=sys.stderr, flush=True)
    transformers_checks.check_trainer(trainer)
    wrap(trainer, "train", _Training(trainer, cluster, name, rule, options).train)
    transformers.wrap_saving(trainer, _export, _checkpoint)


def _export(save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """For a model without ``save_pretrained()``, the trainer calls ``state_dict()``."""
    with module_state.exporting():
        save(*args, **kwargs)


def _checkpoint(save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    with exports.writing_checkpoint():
        save(*args, **kwargs)


class _Training:
    """The `Driver` of the run."""

    _run: Run
    _controls: Controls
    _progress: Progress
    _committer: Committer
    _state: TrainerState
    _kept: Kept
    _own_loop_check: RemovableHandle
    #: The trainer's own preparation, with its arguments.
    _prepare_model: Callable[[], tuple[nn.Module, Any]]
    _prepared: tuple[nn.Module, Any]
    #: Calls ``on_epoch_begin`` of the callbacks.
    _begin_epoch: Callable[..., Any]

    def __init__(self, trainer: Any, cluster: Cluster, name: str, rule: Any, options: dict[str, Any]):
        self._trainer = trainer
        self._cluster = cluster
        self._name = name
        self._rule = rule
        self._options = dict(options)
        self._reading: dict[str, Any] = {key: self._options.pop(key) for key in ("inputs", "seek") if key in options}
        self._to_keep: list[object] = self._options.pop("keep", [])
        self._sources = Sources(self._options.pop("data", None))
        #: The checkpoint that this start continues from, if ``load_best_model_at_end`` has replaced the weights.
        self._last_weights: str | None = None
        #: The generators of the collator that the run keeps only once a restart has arrived.
        self._late_generators: dict[str, object] = {}
        self._stops = Stops(trainer, self._options.pop("if_stopped", None))
        self._cleanup = contextlib.ExitStack()
        self._has_begun = False
        #: The checkpoint from which the script has asked to resume.
        self._checkpoint: object = None
        self._optimizer: Optimizer | None = None

    def train(
        self, original: Callable[..., Any], /, resume_from_checkpoint: object = None, *args: Any, **kwargs: Any
    ) -> Any:
        trainer = self._trainer
        transformers_checks.check_trainer(trainer)
        if self._has_begun:
            raise ValueError(
                "run_trainer() does not support a second train(): use a new Trainer and model, with the same name to "
                "continue the run, or with another name or stage="
            )
        self._has_begun = True
        self._checkpoint = resume_from_checkpoint
        wrappers = transformers.Wrappers(
            prepare=self._open,
            run_epoch=self._run_epochs,
            report=self._report,
            evaluate=self._evaluate,
            gradient_norm=self._note_norm,
            learning_rate=self._note_rate,
            finalize=self._finalize,
        )
        with self._cleanup as cleanup:
            self._own_loop_check = transformers_checks.refuse_own_loop(trainer, self._name)
            cleanup.callback(self._own_loop_check.remove)
            cleanup.enter_context(transformers.driving(trainer, wrappers))
            cleanup.enter_context(wrapping(trainer.callback_handler, "on_train_begin", self._begin_training))
            cleanup.enter_context(wrapping(trainer.callback_handler, "on_substep_end", self._end_batch))
            cleanup.enter_context(wrapping(trainer.callback_handler, "on_step_end", self._end_step))
            cleanup.enter_context(wrapping(trainer.callback_handler, "call_event", self._stops.call_event))
            output = original(None, *args, **kwargs) if args else original(**kwargs)
        if self._optimizer is None:
            transformers_checks.warn_of_unused_run(trainer, self._name)
        return output

    def assemble(self) -> tuple[nn.Module, Optimizer]:
        trainer = self._trainer
        self._check_resumption()
        transformers_checks.check_tables(trainer)
        with wrapping(trainer, "create_optimizer", self._create_optimizer):
            self._prepared = self._prepare_model()
        assert self._optimizer is not None
        # The optimizer is older than this wrapper, and torch.compile may have added another.
        ddp = next((one for one in self._prepared[0].modules() if isinstance(one, DistributedDataParallel)), None)
        self._optimizer.ddp_wrapper = ddp
        return trainer.model if ddp is None else ddp, self._optimizer

    def connect(self, controls: Controls) -> None:
        self._controls = controls
        self._stops.controls = controls

    def watched(self) -> Scope:
        return watched.of_transformers(self._trainer, sys.modules["transformers.trainer_callback"], self._kept)

    def _open(self, prepare: Callable[..., Any], max_steps: int, loader: Any, checkpoint: object) -> Any:
        trainer = self._trainer
        self._own_loop_check.remove()
        if checkpoint is not None:
            raise ValueError(f"run {self._name!r} continues by itself, so the trainer must not load {checkpoint}")
        if self._reading.get("seek"):
            transformers_checks.seekable(loader)
        self._kept = Kept(trainer, self._to_keep)
        self._sources.describe(trainer.train_dataset, transformers.arguments_of(trainer))
        self._prepare_model = functools.partial(prepare, max_steps, loader, None)
        run = Run(self._cluster, self._name, trainer.model, self._rule, commit="manual", _driver=self, **self._options)
        self._run = self._cleanup.enter_context(run)
        self._state = TrainerState(trainer, self._options.get("stage"), self._kept, self._sources, self._stops)
        # A loss of sentence-transformers may have parameters.
        known = set(map(id, trainer.model.parameters()))
        others = [one for group in run.optimizer.param_groups for one in group["params"] if id(one) not in known]
        for one in (self._state, trainer.lr_scheduler, trainer.accelerator.scaler, nn.ParameterList(others) or None):
            if one is not None:
                run.keep(one)
        for one in self._kept.objects:
            run.keep(one)
        return self._prepared

    def _check_resumption(self) -> None:
        """Many scripts pass their last checkpoint if they find one, so a restart must accept that."""
        if not self._checkpoint:
            return
        if not any(worker["clock"] for worker in saved.workers_of(self._cluster, self._name)):
            raise ValueError(
                f"run {self._name!r} is new, and cannot take over the trainer's checkpoint: remove "
                "resume_from_checkpoint=, and load the weights into the model before train()"
            )
        self._say("continues by itself, and loads no file for resume_from_checkpoint=")

    def _create_optimizer(self, create: Callable[..., Any], *args: Any, **kwargs: Any) -> Optimizer:
        trainer = self._trainer
        create(*args, **kwargs)
        if not isinstance(trainer.optimizer, Optimizer):
            transformers_checks.check_optimizer(trainer)
            trainer.optimizer = _with_tables(trainer.model, trainer.optimizer, trainer.lr_scheduler)
        optimizer: Optimizer = trainer.optimizer
        self._optimizer = optimizer
        return optimizer

    def _begin_training(self, begin: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        started = self._controls.load()
        self._progress = started.progress
        self._committer = started.committer
        of_collator = transformers_data.generators_of_collator(trainer, bool(self._reading.get("seek")), self._say)
        if self._state.is_in_epoch_of_older_release:
            self._late_generators = of_collator
            of_collator = {}
        for label, generator in {**of_collator, **self._kept.generators}.items():
            self._progress.generators.add(label, generator)
        self._state.preview()
        trainer.control = begin(*args, **kwargs)
        self._state.preview()
        # `_run_epochs` calls it, once the run has begun the epoch.
        self._begin_epoch = trainer.callback_handler.on_epoch_begin
        self._cleanup.enter_context(wrapping(trainer.callback_handler, "on_epoch_begin", lambda *_: trainer.control))
        return trainer.control

    def _say(self, text: str) -> None:
        if self._trainer.is_world_process_zero():
            print(f"run {self._name!r} {text}", file=sys.stderr, flush=True)

    def _run_epochs(self, run_epoch: Callable[..., None], **arguments: Any) -> None:
        """Takes the place of the trainer's first epoch, and runs all that are left."""
        trainer = self._trainer
        state = self._state
        arguments["start_time"] -= state.earlier_seconds
        self._controls.values().enter(threading.get_ident())
        self._stops.start_again()
        if not state.place.is_in_epoch:
            self._ask_again()
        if not trainer.control.should_training_stop:
            # The script has raised its limit. This precedes the arrival, so an error leaves the run finished.
            self._find_last_weights()
        epochs: Any = self._run.epochs(sys.maxsize)
        for epoch in self._cleanup.enter_context(contextlib.closing(epochs)):
            # A restart may find the commit that ends the epoch's loop, and not yet the one that ends the epoch.
            if epoch < state.place.epoch:
                continue
            if not state.place.is_in_epoch:
                is_restart = state.pending is not None
                state.apply()
                if epoch >= trainer.state.num_train_epochs:
                    break
                if is_restart:
                    self._end_pause()
                if epoch and trainer.control.should_training_stop:
                    break
                self._load_last_weights()
            if not self._train_epoch(run_epoch, {**arguments, "epoch": epoch}):
                self._run.commit(0)
                break
            state.place = Place(epoch + 1)
            self._run.commit(0, last=True)
        trainer.control.should_training_stop = True

    def _train_epoch(self, run_epoch: Callable[..., None], arguments: dict[str, Any]) -> bool:
        """Returns whether it is over. One that ``max_steps`` or a pause cuts short stays open for a later start."""
        trainer = self._trainer
        state = self._state
        loader = arguments["train_dataloader"]
        was_cut = state.place.is_in_epoch and not state.place.owes_step_end and trainer.control.should_training_stop
        state.place.is_in_epoch = True
        if not was_cut or self._stops.may_continue():
            trainer.control = self._begin_epoch(trainer.args, trainer.state, trainer.control)
        if was_cut and self._stops.pause is not None and not self._ask_again():
            # The stop is final, so this start may lack the data, and must not read it again.
            self._progress.arrive()
            state.apply()
            return self._end_pause()
        transformers.set_epoch(loader, arguments["epoch"])
        if state.pending is not None and state.pending.get("step_size") == transformers.step_size(trainer):
            transformers_data.regroup(self._progress.at, loader, self._say)
        with transformers_data.keeping_after_replay(self._progress.generators, self._late_generators):
            batches = self._open_batches(loader)
        state.apply()
        if was_cut and not self._end_pause():
            return False
        self._load_last_weights()
        if state.place.owes_step_end:
            trainer.control = trainer.callback_handler.on_step_end(trainer.args, trainer.state, trainer.control)
            transformers.report_step(trainer, arguments)
        transformers.continue_epoch(trainer, run_epoch, arguments, batches, self._progress.at.batches)
        is_paused = self._stops.pause is not None and self._stops.pause["is_inside_epoch"]
        is_cut = is_paused or trainer.state.global_step >= trainer.state.max_steps
        return not is_cut or self._progress.at.batches == length_of(loader)

    def _ask_again(self) -> bool:
        continues = self._stops.ask_again(self._stops.still_stops)
        if continues:
            self._find_last_weights()
        return continues

    def _end_pause(self) -> bool:
        """Follows the arrival of a restart. Returns whether the training continues after a callback's stop."""
        trainer = self._trainer
        pause = self._stops.pause
        if pause is None or trainer.state.global_step >= trainer.state.max_steps:
            return False
        if not self._stops.end(trainer.state.global_step):
            return False
        trainer.control.should_training_stop = False
        trainer.control.should_epoch_stop = False
        return True

    def _find_last_weights(self) -> None:
        """For a start that will train."""
        if not self._state.has_other_weights:
            return
        path = transformers.checkpoint_of_step(self._trainer)
        if not self._committer.on_any_rank(not os.path.isdir(path)):
            self._last_weights = path
            return
        self._controls.differences.stop(
            "position",
            f"has the weights that load_best_model_at_end has loaded, and {path} with its last ones does not exist",
            "put it back, or end here with the earlier limit and if_stopped='finish'. To get that checkpoint, set no "
            "save_total_limit below 2, and set control.should_save together with a callback's stop",
        )

    def _load_last_weights(self) -> None:
        """Follows the arrival of a restart that trains."""
        self._state.has_other_weights = False
        if self._last_weights is not None:
            # The load must not change what the training continues with.
            draws = self._progress.generators.get()
            transformers.load_weights(self._trainer, self._last_weights)
            self._progress.generators.set(draws)
            self._last_weights = None

    def _open_batches(self, loader: Any) -> Iterable[Any]:
        reading = self._reading
        if reading.get("seek"):
            # Like the loader of accelerate, this one is read a batch early, so the pipeline can pull its rows.
            loader = transformers_checks.seekable(loader)
            reading = {**reading, "read_ahead": True}
        batches: Any = self._run.batches(loader, **reading)
        batches.open()
        return batches

    def _end_batch(self, callbacks: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Follows a batch that only adds to the gradients, so this stores nothing."""
        self._run.commit()
        return callbacks(*args, **kwargs)

    def _end_step(self, callbacks: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        place = self._state.place
        # Otherwise a restart is repeating the call.
        if not place.owes_step_end:
            if self._run.optimizer.has_unpushed_gradients:
                # The scaler has skipped this step.
                self._run.optimizer.zero_grad()
            place.owes_step_end = True
            self._sources.note_step(self._controls)
            self._run.commit()
        place.owes_step_end = False
        return callbacks(*args, **kwargs)

    def _report(
        self, report: Callable[..., None], loss: torch.Tensor, norm: object, *args: Any, learning_rate: object = None
    ) -> None:
        """After a restart, the trainer lacks the norm and the rate of the last step."""
        place = self._state.place
        norm = place.gradient_norm if norm is None else norm
        report(loss, norm, *args, learning_rate=place.learning_rate if learning_rate is None else learning_rate)

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """A restart does not repeat that of ``eval_on_start``."""
        return evaluate(*args, **kwargs) if self._state.pending is None else {}

    def _note_norm(self, compute: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._state.place.gradient_norm = compute(*args, **kwargs)
        return self._state.place.gradient_norm

    def _note_rate(self, read: Callable[[], float]) -> float:
        """The trainer logs the rate of its first group, which now follows those of the tables."""
        local = self._run.optimizer.local_optimizer
        rate = read() if local is None else float(local.param_groups[0]["lr"])
        self._state.place.learning_rate = rate
        return rate

    def _finalize(self, finalize: Callable[..., Any], trial: object, samples: int, start_time: float) -> Any:
        trainer = self._trainer
        best = trainer.state.best_model_checkpoint
        if trainer.args.load_best_model_at_end and best not in (None, transformers.checkpoint_of_step(trainer)):
            self._state.has_other_weights = True
        self._state.freeze()
        if trainer.args.load_best_model_at_end:
            self._controls.values().freeze(has_changed=True)
        self._sources.finish(self._controls)
        if best is not None and not os.path.isdir(best):
            # A start that has trained nothing has the weights with which an earlier one has ended.
            has_best = self._controls.weights.had_finished and not self._committer.has_ever_committed
            if trainer.args.load_best_model_at_end and trainer.args.should_save and not has_best:
                raise RuntimeError(
                    f"the best checkpoint of run {self._name!r}, {best}, no longer exists: put it back and start "
                    "again, or pass load_best_model_at_end=False to end with the weights of the last step"
                )
            trainer.state.best_model_checkpoint = None
        output = finalize(trial, samples, start_time - self._state.earlier_seconds)
        if trainer.args.load_best_model_at_end:
            # Even if the tables count commits: a restart must not evaluate the best weights as those of the last step.
            self._committer.commit(None, self._progress.at.moment, is_forced=True)
        return output


def _with_tables(model: nn.Module, local: torch.optim.Optimizer, scheduler: Any) -> Optimizer:
    """Wraps the optimizer. The script's own scheduler moves to the result, if it would have covered a table."""
    tables = [one for group in local_optimizers.plain_groups(local) for one in group if isinstance(one, Handle)]
    if tables and type(scheduler) is LambdaLR and not scheduler.last_epoch:
        for group in local.param_groups:
            group["lr"] = group["initial_lr"]
        optimizer = Optimizer(model, local=local)
        first, *others = functions = scheduler.lr_lambdas
        LambdaLR.__init__(scheduler, optimizer, first if all(one is first for one in others) else functions)
        return optimizer
    if scheduler is not None and any(one.is_trained for one in tables):
        raise ValueError(
            f"run_trainer() cannot extend this {type(scheduler).__name__} to the tables: pass optimizers=(optimizer, "
            "None), and set lr_scheduler_type or build the scheduler in the trainer's create_scheduler()"
        )
    return Optimizer(model, local=local)
