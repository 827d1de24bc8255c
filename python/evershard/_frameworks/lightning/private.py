"""The private parts of Lightning that `run_trainer` needs. Nothing here imports Lightning.

Lightning has no hook between two epochs, or after the last hook of a batch. Its own way to restart a loop skips or
repeats hooks, and loses what was logged, so the functions here put its counters back without telling it of a restart.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch

from evershard._torch.compat import libraries
from evershard.errors import ModelWarning

#: The oldest and the newest version that the tests have passed with.
OLDEST, NEWEST = (2, 5), (2, 6)
#: What ``ModelCheckpoint.load_state_dict()`` does not restore.
_OF_CHECKPOINTS = ("current_score", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
_OF_LOGGING = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics", "_first_loop_iter", "_current_fx")
_OF_RESULTS = ("has_reset", "_forward_cache", "_update_count")
_OF_TENSOR_RESULTS = (*_OF_RESULTS, "value", "cumulated_batch_size")
#: What Lightning changes in a module and a trainer. A run keeps these, or Lightning sets them before it reads them.
OWN_OF_MODULE = ("_current_fx_name", "_metric_attributes", "_trainer")
OWN_OF_TRAINER = ("fit_loop", "validate_loop", "test_loop", "predict_loop", "should_stop")


def check_version(lightning: Any) -> None:
    version = tuple(map(int, re.findall(r"\d+", lightning.__version__)[:2]))
    tested = "Lightning {}.{} to {}.{}".format(*OLDEST, *NEWEST)
    if version < OLDEST:
        raise RuntimeError(f"run_trainer() needs {tested}, not {lightning.__version__}: upgrade it")
    if version > NEWEST:
        warnings.warn(
            f"run_trainer() is tested with {tested}, not {lightning.__version__}: use one of those, or check the "
            "script with python -m evershard.check_resume",
            ModelWarning,
            stacklevel=3,
        )


def starts_ranks_by_pickling(trainer: Any) -> bool:
    return getattr(trainer.strategy, "_start_method", "popen") != "popen"


def wrap(owner: Any, method: str, wrapper: Callable[..., Any]) -> None:
    """Wraps a method of one object, and of its deep copies. `wrapper` takes the original, and then its arguments."""
    setattr(owner, method, functools.partial(wrapper, getattr(owner, method)))


@contextlib.contextmanager
def wrapping(owner: Any, method: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """As `wrap`, until the block ends."""
    before = {name: value for name, value in vars(owner).items() if name == method}
    wrap(owner, method, wrapper)
    try:
        yield
    finally:
        delattr(owner, method)
        vars(owner).update(before)


@contextlib.contextmanager
def driving(trainer: Any, data: Any, epoch: Any, first_batch: Any, batch: Any) -> Iterator[None]:
    """Wraps, as `wrapping` does, what sets up the training data, begins an epoch and its batches, and trains one."""
    epochs, batches = trainer.fit_loop, trainer.fit_loop.epoch_loop
    with (
        wrapping(epochs, "setup_data", data),
        wrapping(epochs, "on_advance_start", epoch),
        wrapping(batches, "on_run_start", first_batch),
        wrapping(batches, "advance", batch),
    ):
        yield


def starting(trainer: Any, wrapper: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Wraps what calls all hooks ``on_train_start``, after which Lightning decides whether an epoch is left."""
    return wrapping(trainer.fit_loop, "on_run_start", wrapper)


def disable_own_restarts(trainer: Any) -> None:
    """Keeps Lightning from writing a file at a Slurm requeue, and from loading such a file unasked.

    Its signal handler would save in the middle of a step. A later ``test(model)`` would load that into the run.
    """
    wrap(trainer._signal_connector, "_slurm_sigusr_handler_fn", functools.partial(_requeue, trainer))
    wrap(trainer._checkpoint_connector, "_parse_ckpt_path", functools.partial(_choose_file, trainer))


def group_options(strategy: Any) -> tuple[str, Any]:
    """The backend and the timeout with which a DDP strategy would initialize its process group."""
    return strategy._get_process_group_backend(), strategy._timeout


def noting_sigterm(trainer: Any) -> contextlib.AbstractContextManager[None]:
    """Drops the broadcast from Lightning's handler, which deadlocks ranks that get the signal at different points."""

    def note(original: Any, number: int, frame: Any) -> None:
        is_first, trainer._signal_connector.received_sigterm = not trainer.received_sigterm, True
        if is_first and trainer.strategy.launcher is not None:
            trainer.strategy.launcher.kill(number)

    return wrapping(trainer._signal_connector, "_sigterm_notifier_fn", note)


def _requeue(trainer: Any, original: Any, *args: Any) -> None:
    with wrapping(trainer, "save_checkpoint", lambda *_, **__: None):
        original(*args)


def _choose_file(trainer: Any, original: Any, stage: Any, path: Any, model_provided: bool, **options: Any) -> Any:
    chosen = original(stage, path, model_provided=model_provided, **options)
    if path is None and chosen and (model_provided or chosen == trainer._checkpoint_connector._hpc_resume_path):
        print(f"run_trainer() ignores {chosen}, because a run continues by itself", file=sys.stderr, flush=True)
        return None if model_provided else original(stage, "best", model_provided=False, **options)
    return chosen


def start_fetching(trainer: Any, fetcher: Any) -> None:
    """Iterates over the training loader, which continues after the batches that the loop has counted."""
    iter(fetcher)
    fetcher.fetched += trainer.fit_loop.epoch_loop.batch_progress.current.ready


def train_iterators(trainer: Any) -> list[Iterator[Any]]:
    return list(trainer.fit_loop._data_fetcher.combined_loader._iterator.iterators)


def batch_index(trainer: Any) -> int:
    return int(trainer.fit_loop.epoch_loop.batch_idx)


def finish_batch(trainer: Any, fetcher: Any) -> None:
    """What follows the hooks of a batch: validation if it is due, and the schedulers that read its result."""
    trainer.fit_loop.epoch_loop.on_advance_end(fetcher)


def has_seen_all_batches(trainer: Any) -> bool:
    return bool(trainer.fit_loop.epoch_loop._num_ready_batches_reached())


def is_at_limit(trainer: Any) -> bool:
    """Whether ``max_steps`` or ``max_epochs`` leaves no batch to train."""
    epochs = trainer.fit_loop.epoch_progress.current.started
    is_last = 0 <= trainer.max_epochs <= epochs and trainer.is_last_batch
    return bool(is_last or 0 <= trainer.max_steps <= trainer.global_step)


def stops_now(trainer: Any) -> bool:
    """False for a stop that waits for ``min_epochs`` or ``min_steps``."""
    return bool(trainer.should_stop and trainer.fit_loop._can_stop_early)


def action_of(trainer: Any, owner: Any, hook: str) -> str:
    """The name under which Lightning profiles a hook of a callback or the module."""
    if owner is trainer.lightning_module:
        return f"[LightningModule]{type(owner).__name__}.{hook}"
    return f"[Callback]{owner.state_key}.{hook}"


def call_hook(trainer: Any, owner: Any, hook: str, *args: Any) -> None:
    """Calls that of one callback or the module, which may use ``self.log()``."""
    module = trainer.lightning_module
    earlier = module._current_fx_name
    module._current_fx_name = hook
    try:
        getattr(owner, hook)(*(() if owner is module else (trainer, module)), *args)
    finally:
        module._current_fx_name = earlier


def save_counters(trainer: Any) -> dict[str, Any]:
    """Lightning's own state of its loops, without that of the loader."""
    counters = {key: part.state_dict() for key, part in _counters_of(trainer.fit_loop, "")}
    stepped = trainer.fit_loop.epoch_loop._batches_that_stepped
    return {"loops": counters, "stepped": stepped, "should_stop": bool(trainer.should_stop)}


def load_counters(trainer: Any, state: dict[str, Any]) -> None:
    for key, part in _counters_of(trainer.fit_loop, ""):
        part.load_state_dict(state["loops"][key])
    trainer.fit_loop.epoch_loop._batches_that_stepped, trainer.should_stop = state["stepped"], state["should_stop"]


def _counters_of(loop: Any, prefix: str) -> Iterator[tuple[str, Any]]:
    for name, part in vars(loop).items():
        if hasattr(part, "on_iteration_done"):
            yield from _counters_of(part, f"{prefix}{name}.")
        elif name.endswith("progress"):
            yield prefix + name, part


def save_checkpointer(callback: Any) -> dict[str, Any]:
    return _attributes(callback, _OF_CHECKPOINTS)


def has_validated(trainer: Any) -> bool:
    return bool(trainer.fit_loop.epoch_loop.val_loop._has_run)


def note_validated(trainer: Any) -> None:
    """Starts the persistent workers of the validation loaders, because only their first pass draws a seed."""
    loop, stage = trainer.fit_loop.epoch_loop.val_loop, trainer.state.stage
    loop._has_run, trainer.validating = True, True
    loop.setup_data()
    trainer.state.stage = stage
    for loader in loop._combined_loader.flattened if loop._combined_loader is not None else ():
        if getattr(loader, "persistent_workers", False):
            iter(loader)


def save_logged(trainer: Any) -> dict[str, Any]:
    """The last values of ``self.log()``, and its sums over the epoch's training batches."""
    results = {}
    for key, result in trainer.fit_loop.epoch_loop._results.items():
        meta, sync = dict(vars(result.meta)), result.meta.sync
        if sync.group is not None:
            raise TypeError(f"run_trainer() cannot keep {meta['name']!r}, which is logged with sync_dist_group=")
        meta["_sync"] = {"_should": sync.should, "rank_zero_only": sync.rank_zero_only, "_op": sync.op}
        meta["reduce_fx"] = meta["reduce_fx"].__name__, meta["reduce_fx"] in (min, max, sum)
        results[key] = meta, _attributes(result, _OF_TENSOR_RESULTS if result.is_tensor else _OF_RESULTS)
    return {"last": _attributes(trainer._logger_connector, _OF_LOGGING), "results": results}


def load_logged(trainer: Any, state: dict[str, Any]) -> None:
    results = trainer.fit_loop.epoch_loop._results
    classes = sys.modules[type(results).__module__]
    results.clear()
    for key, (meta, values) in state["results"].items():
        name, is_builtin = meta["reduce_fx"]
        meta["reduce_fx"] = getattr(builtins if is_builtin else torch, name)
        meta["_sync"] = classes._Sync(trainer.strategy.reduce, **meta["_sync"])
        results[key] = classes._ResultMetric(classes._Metadata(**meta), "value" in values)
        if "value" not in values:
            values["value"] = trainer.lightning_module.get_submodule(meta["metric_attribute"])
        vars(results[key]).update(values)
    vars(trainer._logger_connector).update(state["last"])


def save_metrics(trainer: Any) -> dict[str, Any]:
    """What the module's metrics of torchmetrics have accumulated."""
    metrics = {name: one for name, one in trainer.lightning_module.named_modules() if libraries.is_metric(one)}
    return {name: (one.metric_state, libraries.metric_updates(one)) for name, one in metrics.items()}


def load_metrics(trainer: Any, state: dict[str, Any]) -> None:
    for name, one in trainer.lightning_module.named_modules():
        if name in state:
            one.reset()
            libraries.set_metric(one, *state[name])


def _attributes(owner: Any, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: getattr(owner, name) for name in names if hasattr(owner, name)}
