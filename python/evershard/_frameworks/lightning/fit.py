"""Makes ``Trainer.fit()`` of Lightning the loops of a `Run`.

Each batch is committed after its last hook. What reads the weights then follows, and a restart repeats it::

    epoch start -> [ batch and its hooks -> COMMIT -> checkpoint callbacks -> validation ] ... -> epoch end -> COMMIT
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch import nn

from evershard._frameworks import watched
from evershard._frameworks.kept import Kept
from evershard._frameworks.lightning import checks as lightning_checks
from evershard._frameworks.lightning import private as lightning
from evershard._frameworks.lightning import tuning as lightning_tuning
from evershard._frameworks.lightning.files import Files
from evershard._frameworks.lightning.state import TrainerState
from evershard._frameworks.lightning.stops import BATCH_END, Stops
from evershard._frameworks.sources import Sources
from evershard._run.loop.progress import Progress
from evershard._run.ranks import launch, links, meeting
from evershard._run.run import Run
from evershard._run.start.driver import Controls
from evershard._run.values.search import Scope
from evershard._torch.compat import libraries
from evershard._torch.data import stand_in
from evershard._torch.optim import Optimizer
from evershard.cluster import Cluster


def attach(trainer: Any, package: Any, cluster: Cluster, name: str, rule: Any, options: dict[str, Any]) -> None:
    lightning.check_version(package)
    lightning_checks.check_trainer(trainer, package, has_fitted=False)

    class EvershardRun(package.Callback):
        """Binds to a trainer only when that fits, so a deep copy of the trainer has a fit of its own."""

        fit: _Fit

        def setup(self, trainer: Any, module: Any, stage: str) -> None:
            if stage == "fit":
                lightning_checks.check_trainer(trainer, package, has_fitted=hasattr(self, "fit"))
                self.fit = _Fit(trainer, package, cluster, name, rule, options)
                self.fit.begin()

        def on_sanity_check_start(self, *_: Any) -> None:
            self.fit.load()

        def on_train_start(self, *_: Any) -> None:
            self.fit.load()
            self.fit.state.prepare()

        def on_train_batch_start(self, trainer: Any, module: Any, *arguments: Any) -> None:
            self.fit.stops.arguments = arguments

        on_train_batch_end = on_train_batch_start

        def on_train_end(self, *_: Any) -> None:
            self.fit.end()

        def teardown(self, *_: Any, **__: Any) -> None:
            if hasattr(self, "fit"):
                self.fit.cleanup.close()

        def on_exception(self, trainer: Any, module: Any, error: BaseException) -> None:
            if hasattr(self, "fit"):
                self.fit.fail(error)

    lightning.disable_own_restarts(trainer)
    if hasattr(trainer.strategy, "setup_distributed"):
        join = functools.partial(_join_ranks, trainer.strategy, options.get("lease") or links.DEFAULT_SECONDS)
        lightning.wrap(trainer.strategy, "setup_distributed", join)
    trainer.callbacks.insert(0, EvershardRun())


def _join_ranks(strategy: Any, lease: float, set_up: Callable[[], None]) -> None:
    """Lightning takes a process group that exists. Its own could find the addresses of dead ranks."""
    if meeting.store_outlives_ranks() and launch.lacks_group():
        backend, timeout = lightning.group_options(strategy)
        launch.form_lasting_group(backend, timeout, lease)
    set_up()


class _Fit:
    """The `Driver` of the run."""

    run: Run
    controls: Controls
    state: TrainerState
    _progress: Progress

    def __init__(self, trainer: Any, package: Any, cluster: Cluster, name: str, rule: Any, options: dict[str, Any]):
        self._trainer, self._package = trainer, package
        self._cluster, self._name, self._rule, self._options = cluster, name, rule, dict(options)
        self._reading = {key: self._options.pop(key) for key in ("inputs", "seek") if key in options}
        self._to_keep: list[object] = self._options.pop("keep", [])
        self._sources = Sources(self._options.pop("data", None))
        self.stops = Stops(trainer, package, self._options.pop("if_stopped", None))
        self.cleanup = contextlib.ExitStack()
        self._loaders: list[Any] = []
        #: What Lightning gets when it iterates over the training loader. Other code gets the loader's own batches.
        self._served: Iterable[Any] | None = None
        self._last_batch: tuple[Any, Any] = (None, None)

    def __deepcopy__(self, memo: Any) -> _Fit:
        return self

    def begin(self) -> None:
        """The module may build its layers after this hook, so the run opens just before Lightning wraps it."""
        trainer = self._trainer
        if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
            raise ValueError("run_trainer() needs a training_step() that takes a batch, not dataloader_iter")
        self.state = TrainerState(trainer, self._package, self._options.get("stage"), self._sources, self.stops)
        for wrapped in (
            lightning.wrapping(trainer.strategy, "setup", self._open),
            lightning.wrapping(trainer.profiler, "profile", self.stops.profile),
            lightning.starting(trainer, self._begin_training),
            lightning.noting_sigterm(trainer),
            lightning_tuning.adapting(trainer, self._package),
            lightning.driving(trainer, self._set_up_data, self._begin_epoch, self._begin_batches, self._train_batch),
        ):
            self.cleanup.enter_context(wrapped)

    def load(self) -> None:
        """Later calls load nothing."""
        self._progress = self.controls.load().progress
        generators = self._progress.generators
        for label, generator in self.state.kept.generators.items():
            generators.add(label, generator)

    def end(self) -> None:
        """An epoch that ``max_steps`` or a pause has cut short stays open, so that a later start continues it."""
        trainer = self._trainer
        self._sources.finish(self.controls)
        is_over = self.state.before_epoch is None or trainer.should_stop or lightning.has_seen_all_batches(trainer)
        if is_over and not self.stops.has_cut_epoch:
            self._pass_epoch_boundary()
        self.cleanup.close()
        self.controls.weights.is_paused = self.stops.pause is not None

    def fail(self, error: BaseException) -> None:
        if isinstance(error, self._package.utilities.exceptions.SIGTERMException) and not error.code:
            # With Lightning's status of 0, a scheduler would take the job for finished.
            error.code = 128 + signal.SIGTERM
        self.cleanup.__exit__(type(error), error, error.__traceback__)

    def assemble(self) -> tuple[nn.Module, Optimizer]:
        trainer = self._trainer
        self._set_up_strategy(trainer)
        found = [one for one in trainer.optimizers if isinstance(one, Optimizer)]
        if len(found) != 1:
            raise TypeError(
                f"configure_optimizers() has returned {len(found)} optimizers for the tables, and run_trainer() "
                "needs one: wrap yours in evershard.torch.Optimizer(self, local=...), and give schedulers that"
            )
        lightning_checks.check_rates(trainer, self._package, found[0])
        return trainer.strategy.model, found[0]

    def connect(self, controls: Controls) -> None:
        self.controls = controls
        self.stops.controls = controls
        self.state.differences = controls.differences

    def watched(self) -> Scope:
        return watched.of_lightning(self._trainer, self._package, self.state.kept)

    def _open(self, set_up: Callable[[Any], None], trainer: Any) -> None:
        if trainer.ckpt_path is not None:
            raise ValueError(
                f"run {self._name!r} continues by itself, so fit() must not load {trainer.ckpt_path}: remove "
                "ckpt_path=, and pass the weights of a new run as start_from="
            )
        module, self._set_up_strategy = trainer.lightning_module, set_up
        self.state.kept = Kept(trainer, self._to_keep)
        run = Run(self._cluster, self._name, module, self._rule, commit="manual", _driver=self, **self._options)
        self.run = self.cleanup.enter_context(run)
        url = str(getattr(self._options.get("checkpoints"), "url", ""))
        Files(trainer, self._cluster, url, self.controls.weights, self.state.files)
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        for one in (self.state, *trainer.optimizers, *schedulers, *filter(libraries.is_metric, module.modules())):
            run.keep(one)
        for one in self.state.kept.objects:
            run.keep(one)
        epochs: Any = run.epochs(sys.maxsize)
        self._epochs = self.cleanup.enter_context(contextlib.closing(epochs))

    def _set_up_data(self, set_up: Callable[[], None]) -> None:
        """Lightning starts a pass over a new loader at once, which would draw from its generators."""
        loaders: list[Any] = []

        def process(original: Callable[[Any], Any], loader: Any) -> Any:
            loaders.append(original(loader))
            return stand_in(loaders[-1], functools.partial(_Served, self))

        with lightning.wrapping(self._trainer.strategy, "process_dataloader", process), self.serving(()):
            set_up()
        if loaders and not self._loaders:
            self._sources.describe(getattr(loaders[0], "dataset", loaders[0]), {})
        self._loaders = loaders or self._loaders
        if len(loaders) > 1:
            raise ValueError(f"run_trainer() needs one training loader, not {len(loaders)}: combine their datasets")

    def _begin_training(self, begin: Callable[[], None]) -> None:
        begin()
        self.stops.find_hooks()
        if self.stops.may_continue():
            self.controls.values().enter(threading.get_ident())
            self.stops.start_again()
            if (self.state.pending or {}).get("before_epoch") is None and self.stops.ask():
                self._trainer.should_stop = False

    def _end_pause(self) -> None:
        """Follows the arrival of a restart."""
        if self.stops.if_stopped == "finish":
            self.stops.pause = None
        elif self.stops.end(self._trainer.global_step):
            self._trainer.should_stop = False

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        self._pass_epoch_boundary()
        self.state.before_epoch = lightning.save_counters(self._trainer)
        begin()

    def _pass_epoch_boundary(self) -> None:
        """Commits the end of the last epoch, or after a restart goes to the stored epoch."""
        self.state.before_epoch = None
        if self.state.pending is None:
            self.stops.settle()
        self.run.commit(0, last=True)
        # A restart may find that commit, and not yet the one that ends the epoch.
        while next(self._epochs) < self._trainer.current_epoch:
            pass
        if self.state.pending is not None and self.state.pending["before_epoch"] is None:
            self.state.apply()
            self._end_pause()

    def _begin_batches(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        with self.serving(()):
            begin(fetcher)
        if self.state.pending is not None:
            self.stops.ask()
        batches: Any = self.run.batches(self._loaders[0], **self._reading)
        position = self._progress.at
        trained = position.batches
        batches.open()
        is_continued = self.state.pending is not None
        if is_continued and position.batches not in (0, trained):
            cause = "has another number of samples in a step, so Lightning's count of this epoch's batches is wrong"
            remedy = "finish the epoch on the earlier ranks, or divide the same global batch among the new ones"
            self.controls.differences.stop("order", cause, remedy)
        self.state.apply()
        with self.serving(batches):
            lightning.start_fetching(self._trainer, fetcher)
        if is_continued:
            has_checkpointed = self.stops.pause is not None and self.stops.pause["has_checkpointed"]
            self._end_pause()
            if not has_checkpointed:
                self._checkpoint()
            self.stops.note_cut(self.cleanup)
            lightning.finish_batch(self._trainer, fetcher)

    def _train_batch(self, train: Callable[[Any], None], fetcher: Any) -> None:
        def postpone(original: Any, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
            self._last_batch = outputs, batch

        with contextlib.ExitStack() as stack:
            for callback in self._trainer.checkpoint_callbacks:
                stack.enter_context(lightning.wrapping(callback, "on_train_batch_end", postpone))
            train(fetcher)
        self._sources.note_step(self.controls)
        has_stepped = self._progress.open_steps > 0
        self.stops.await_step(has_stepped)
        self.stops.settle()
        self.run.commit()
        self._checkpoint()
        self.stops.await_step(has_stepped)
        if self.stops.settle():
            self.run.commit(0)
        self.stops.note_cut(self.cleanup)

    def _checkpoint(self) -> None:
        """The rows have a step only after its commit."""
        trainer, last, self._last_batch = self._trainer, self._last_batch, (None, None)
        arguments = self.stops.arguments = (*last, lightning.batch_index(trainer))
        for callback in trainer.checkpoint_callbacks:
            with self.stops.watching(callback, BATCH_END):
                callback.on_train_batch_end(trainer, trainer.lightning_module, *arguments)

    @contextlib.contextmanager
    def serving(self, batches: Iterable[Any]) -> Iterator[None]:
        self._served = batches
        try:
            yield
        finally:
            self._served = None

    def iterate(self, loader: Any) -> Iterator[Any]:
        return iter(loader if self._served is None else self._served)


class _Served:
    def __init__(self, fit: _Fit, loader: Any):
        self._fit, self._loader = fit, loader

    def __iter__(self) -> Iterator[Any]:
        return self._fit.iterate(self._loader)
