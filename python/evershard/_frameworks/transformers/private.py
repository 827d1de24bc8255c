"""The private parts of the ``Trainer`` of transformers that `run_trainer` needs. Nothing here imports that package.

Its own resume needs files, and does not repeat the log, evaluation and save that follow a step. So the functions here
enter an epoch through that path with its loads turned off, and do the rest themselves.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import torch

from evershard._frameworks.lightning.private import wrap, wrapping
from evershard._frameworks.transformers import tested_code as transformers_code

#: The releases that the tests have passed with. Patch releases count as the same.
TESTED = {"transformers": "5.27", "accelerate": "1.16"}
#: What the trainer accumulates between two lines of its log. The last is that of sentence-transformers.
_SUMS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "current_flos", "accum_loss_components")
#: What the trainer changes in itself. A run keeps these attributes, or the trainer sets them before it reads them.
OWN_OF_TRAINER = (
    *_SUMS,
    *("state", "control", "callback_handler", "current_gradient_accumulation_steps", "gather_function"),
    *("_eval_dataloaders", "_signature_columns", "_mixed_mesh_grads", "model_preparation_time", "push_in_progress"),
)
#: The arguments that change the result, apart from the limits, and from the optimizer's, which a run compares itself.
_ARGUMENTS = "seed data_seed lr_scheduler_type warmup_steps max_grad_norm label_smoothing_factor neftune_noise_alpha"


class Wrappers(NamedTuple):
    """Each takes the trainer's original method, and then its arguments."""

    #: Builds the optimizer and the scheduler, and wraps the model.
    prepare: Callable[..., Any]
    run_epoch: Callable[..., None]
    #: Logs, evaluates and saves, as far as each is due.
    report: Callable[..., None]
    evaluate: Callable[..., Any]
    gradient_norm: Callable[..., Any]
    learning_rate: Callable[..., Any]
    #: Logs the summary, loads the best model and calls ``on_train_end``.
    finalize: Callable[..., Any]


_WRAPPED = (
    "_prepare_for_training",
    "_run_epoch",
    "_maybe_log_save_evaluate",
    "_evaluate",
    "_get_grad_norm",
    "_get_learning_rate",
    "_finalize_training",
)


def check_versions() -> str:
    """Returns a note if the version of transformers is untested, and has the code of a tested one."""
    note = ""
    for package, tested in TESTED.items():
        found = sys.modules[package].__version__
        if found.split(".")[:2] == tested.split("."):
            continue
        changed = transformers_code.changed_methods() if package == "transformers" else None
        if changed == []:
            note = (
                f"run_trainer() is tested with transformers {tested}, not {found}. It tries this version, whose "
                "training loop is the same: check the script with python -m evershard.check_resume"
            )
            continue
        reason = f". It has changed {', '.join(changed)}" if changed else ""
        raise RuntimeError(
            f"run_trainer() needs {package} {tested}, not {found}: run `pip install '{package}=={tested}.*'`, or "
            f"use evershard.torch.include_tables() and the trainer's own checkpoints{reason}"
        )
    return note


def seems_to_replace_loop(trainer: object) -> bool:
    """Whether a subclass has an ``_inner_training_loop`` that steps by itself, without the original's."""
    loop = inspect.unwrap(type(trainer)._inner_training_loop)  # type: ignore[attr-defined]
    code = getattr(loop, "__code__", None)
    names = () if code is None else code.co_names
    return "step" in names and not {"_inner_training_loop", "_run_epoch"} & {*names}


@contextlib.contextmanager
def driving(trainer: Any, wrappers: Wrappers) -> Iterator[None]:
    """Installs the wrappers until the block ends."""
    with contextlib.ExitStack() as stack:
        for method, wrapper in zip(_WRAPPED, wrappers):
            stack.enter_context(wrapping(trainer, method, wrapper))
        stack.enter_context(wrapping(trainer, "get_resumed_dataloader", lambda _, batches, count: batches))
        stack.enter_context(wrapping(trainer, "_load_rng_state", lambda *_: None))
        yield


def wrap_saving(trainer: Any, model: Callable[..., None], checkpoint: Callable[..., None]) -> None:
    """Wraps what writes the model's files, also for ``save_model()``, and what writes a periodic checkpoint."""
    wrap(trainer, "_save", model)
    wrap(trainer, "_save_checkpoint", checkpoint)


def arguments_of(trainer: Any) -> dict[str, object]:
    values = {name: getattr(trainer.args, name, None) for name in _ARGUMENTS.split()}
    # A smaller device takes the same step in more batches.
    values["the batch size times the accumulation"] = step_size(trainer)
    return {name: getattr(value, "value", value) for name, value in values.items()}


def step_size(trainer: Any) -> int:
    """The samples of one rank in a step."""
    return int(trainer.args.per_device_train_batch_size * trainer.args.gradient_accumulation_steps)


def exports_state(callback: object) -> bool:
    return isinstance(callback, sys.modules["transformers.trainer_callback"].ExportableState)


def has_lost_patience(callback: Any) -> bool:
    """Whether it is an ``EarlyStoppingCallback`` that stops the training."""
    is_early_stopping = isinstance(callback, sys.modules["transformers.trainer_callback"].EarlyStoppingCallback)
    return is_early_stopping and callback.early_stopping_patience_counter >= max(callback.early_stopping_patience, 1)


def is_plain_call(method: object) -> bool:
    """Whether a handler's ``call_event`` is the one that `call_event` runs."""
    return getattr(method, "__func__", None) is sys.modules["transformers.trainer_callback"].CallbackHandler.call_event


def call_event(handler: Any, callbacks: Iterable[object], *args: Any, **kwargs: Any) -> Any:
    """Calls a hook of these callbacks, which still see the unchanged `handler`."""
    view = copy.copy(handler)
    view.callbacks = callbacks
    return sys.modules["transformers.trainer_callback"].CallbackHandler.call_event(view, *args, **kwargs)


def checkpoint_of_step(trainer: Any) -> str:
    """The directory that a save of the current step writes."""
    return os.path.join(trainer._get_output_dir(None), f"checkpoint-{trainer.state.global_step}")


def load_weights(trainer: Any, checkpoint: str) -> None:
    """Loads only the model of a checkpoint."""
    best = trainer.state.best_model_checkpoint
    trainer.state.best_model_checkpoint = checkpoint
    try:
        trainer._load_best_model()
    finally:
        trainer.state.best_model_checkpoint = best


def declared_ties(model: torch.nn.Module, keys: Iterable[str]) -> list[str]:
    """The keys that ``save_pretrained()`` may leave out if another key has the same tensor."""
    owners = ((f"{path}." if path else "", module) for path, module in model.named_modules())
    patterns = [prefix + key for prefix, one in owners for key in getattr(one, "_tied_weights_keys", None) or ()]
    return [key for key in keys if any(re.search(pattern, key) for pattern in patterns)]


def has_seed(collator: object) -> bool:
    kind = getattr(sys.modules.get("transformers.data.data_collator"), "DataCollatorForLanguageModeling", ())
    return isinstance(collator, kind) and getattr(collator, "seed", None) is not None


def seed_collator(collator: Any) -> None:
    """Has a collator with ``seed=`` make the generator now that it would make for its first batch."""
    if has_seed(collator):
        is_inherited = getattr(collator, "_generator_pid", os.getpid()) != os.getpid()
        if getattr(collator, "generator", None) is None or is_inherited:
            collator.generator = collator.get_generator(collator.seed)
            collator._generator_pid = os.getpid()


def set_epoch(loader: Any, epoch: int) -> None:
    """Reaches the same objects as the trainer does. With several ranks, accelerate has wrapped the batch sampler."""
    shard = getattr(loader, "batch_sampler", None)
    for one in (loader, getattr(shard, "batch_sampler", None)):
        if one is not None and hasattr(one, "set_epoch"):
            one.set_epoch(epoch)


def joins_ranks(loader: Any) -> bool:
    """Whether a loader of accelerate gets its batches, or the generator that shuffles them, from the first rank."""
    return not hasattr(loader, "synchronized_generator") or loader.synchronized_generator is not None


def continue_epoch(
    trainer: Any, run_epoch: Callable[..., None], arguments: dict[str, Any], batches: Iterable[Any], trained: int
) -> None:
    """Runs an epoch from the step after `trained` batches. If the trainer is stopping, it runs only the epoch's end."""
    size = trainer.args.gradient_accumulation_steps
    # The trainer steps at each multiple of the size, and takes a count of 0 for an empty dataset.
    steps = max(trained // size, 1) if trained else 0
    changes = {"train_dataloader": batches, "epochs_trained": arguments["epoch"], "resume_from_checkpoint": ""}
    changes["steps_trained_in_current_epoch"] = steps * size
    if trained and (trainer.control.should_training_stop or trainer.control.should_epoch_stop):
        changes["num_update_steps_per_epoch"] = steps
    run_epoch(**{**arguments, **changes})


def report_step(trainer: Any, arguments: dict[str, Any]) -> None:
    """Logs, evaluates and saves as after a step. `arguments` are those of the epoch."""
    rest = (arguments[key] for key in ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time"))
    trainer._maybe_log_save_evaluate(trainer._tr_loss, None, *rest)


def save_sums(trainer: Any) -> dict[str, Any]:
    return {name: copy.deepcopy(getattr(trainer, name)) for name in _SUMS if hasattr(trainer, name)}


def load_sums(trainer: Any, sums: dict[str, Any]) -> None:
    for name, value in sums.items():
        setattr(trainer, name, _moved(value, trainer.args.device))


def _moved(value: Any, device: torch.device) -> Any:
    if isinstance(value, dict):
        return {key: _moved(one, device) for key, one in value.items()}
    return value.to(device, copy=True) if isinstance(value, torch.Tensor) else value
