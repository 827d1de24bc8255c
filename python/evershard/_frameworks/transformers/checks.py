"""Refuses or reports, before training starts, what cannot work for the ``Trainer`` of transformers in a run."""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from evershard._frameworks.transformers import private as transformers
from evershard._run.loaders import seeking
from evershard._torch.compat import libraries
from evershard._torch.grad import Handle, local_optimizers
from evershard._torch.layers import Rows, state
from evershard.errors import InvalidArgument, LoopWarning

_USE_DDP = "start one process for each device with torchrun, which uses DDP"
_OWN_LOOP = "override only training_step() or compute_loss(), or write that loop with Run"
#: Words in the names of optimizers that step during the backward pass, or swap the weights for an evaluation.
_OTHER_OPTIMIZERS = ("layerwise", "lomo", "schedule_free")


def check_trainer(trainer: Any) -> None:
    args = trainer.args
    kind = trainer.accelerator.distributed_type.value
    is_split = args.parallelism_config is not None or trainer.is_distributed_loading_by_transformers
    optim = str(getattr(args.optim, "value", args.optim))
    for is_refused, what, remedy in (
        (trainer.is_deepspeed_enabled or args.deepspeed, "DeepSpeed", f"remove deepspeed=, and {_USE_DDP}"),
        (trainer.is_fsdp_enabled or args.fsdp, "FSDP", "remove fsdp=, or use FSDP2 in a loop of your own with Run"),
        (is_split, "tensor, context or sequence parallelism", _USE_DDP),
        (kind != "NO" and not kind.startswith("MULTI_"), f"accelerate's {kind}", _USE_DDP),
        (args.n_gpu > 1, "nn.DataParallel", f"{_USE_DDP}, or list one GPU in CUDA_VISIBLE_DEVICES"),
        (args.auto_find_batch_size, "auto_find_batch_size", "find the size with a plain Trainer, and set it"),
        (args.enable_jit_checkpoint, "enable_jit_checkpoint", "remove it, because the run keeps each step"),
        (args.ignore_data_skip, "ignore_data_skip", "remove it, and pass seek=True for a quick restart"),
        (any(word in optim for word in _OTHER_OPTIMIZERS), f"optim={optim!r}", "use one such as 'adamw_torch'"),
        (trainer.hp_search_backend, "hyperparameter_search()", "give each trial a Trainer and a name of its own"),
    ):
        if is_refused:
            raise ValueError(f"run_trainer() does not support {what}: {remedy}")


def check_tables(trainer: Any) -> None:
    """Follows the conversion."""
    # The files of PEFT have only what it trains.
    is_adapter = hasattr(trainer.model, "peft_config")
    tables = [one for one in trainer.model.modules() if isinstance(one, Rows)]
    saved = [one for one in tables if one.weight_handle.is_trained or not is_adapter]
    unsaved = [one.table.name for one in saved if not state.holds_rows(one)]
    if unsaved and (trainer.args.load_best_model_at_end or trainer.args.save_strategy != "no"):
        raise ValueError(
            f"the trainer's files cannot hold the rows of {unsaved}: pass save_strategy='no' and no "
            "load_best_model_at_end to the trainer, and checkpoints= to run_trainer(). Return to the best step with "
            "`evershardctl run rewind`"
        )


def check_optimizer(trainer: Any) -> None:
    """The rule would also train the tables that the trainer's optimizer was not given, unlike the plain ``Trainer``."""
    given = {id(one) for group in local_optimizers.plain_groups(trainer.optimizer) for one in group}
    left_out = [one for one in trainer.model.parameters() if id(one) not in given]
    tables = sorted(one.source.table.name for one in left_out if isinstance(one, Handle) and one.is_trained)
    if tables:
        raise ValueError(
            f"the trainer's optimizer has only a part of the model, but the rule would still train {tables}: call "
            "requires_grad_(False) of those that must not change, or give their weights to the optimizer"
        )


def refuse_own_loop(trainer: Any, name: str) -> RemovableHandle:
    """Raises before a step of the training, until the run opens. A subclass may first step an optimizer of its own."""

    def before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
        is_trainers = optimizer is trainer.optimizer or optimizer is getattr(trainer.optimizer, "optimizer", None)
        if is_trainers or transformers.seems_to_replace_loop(trainer):
            raise RuntimeError(
                f"{type(trainer).__name__} has a training loop of its own, which run_trainer() cannot drive, so run "
                f"{name!r} would keep none of its steps: {_OWN_LOOP}"
            )

    return register_optimizer_step_pre_hook(before_step)


def warn_of_unused_run(trainer: Any, name: str) -> None:
    warnings.warn(
        f"train() of {type(trainer).__name__} has returned without the loop of transformers, so run {name!r} has no "
        f"tables and no steps: to train in the run, {_OWN_LOOP}",
        LoopWarning,
        stacklevel=3,
    )


def seekable(loader: Any) -> Any:
    """The loader that makes the batches. The one that accelerate puts around it cannot skip any."""
    base = libraries.base_of(loader)
    seeking.require_support(base)
    if libraries.is_prepared(loader) and transformers.joins_ranks(loader):
        raise InvalidArgument(
            "seek=True needs ranks that each read and shuffle by themselves: remove dispatch_batches=True and "
            "use_seedable_sampler=False from accelerator_config"
        )
    return base
