"""PyTorch's private functions and attributes, under names of the package."""

from __future__ import annotations

import contextvars
import operator
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import nn
from torch.autograd import Variable
from torch.utils._mode_utils import no_dispatch as no_dispatch
from torch.utils._pytree import tree_leaves as tree_leaves
from torch.utils._pytree import tree_map_only as tree_map_only
from torch.utils._pytree import tree_unflatten as tree_unflatten
from torch.utils.data import DataLoader

from evershard._torch.compat.uncompiled import eager as eager
from evershard._torch.compat.uncompiled import is_under_compile as is_under_compile
from evershard._torch.compat.uncompiled import untraced as untraced

# Tensors.

Subclass = TypeVar("Subclass", bound=torch.Tensor)
version_of = operator.attrgetter("_version")
base_of = operator.attrgetter("_base")
make_subclass = torch.Tensor._make_subclass
#: Takes a function, ``()``, its arguments and keywords, and calls it without ``__torch_function__``.
call_plainly = torch._C._disabled_torch_function_impl
is_tracing = torch._C._is_tracing
#: Whether a function of ``torch.func`` is running.
is_transforming = torch._C._are_functorch_transforms_active
unsafe_view = torch.ops.aten._unsafe_view.default
# The operator without its Python wrapper.
unsafe_view = getattr(unsafe_view, "_op", unsafe_view)
#: How many objects refer to the storage at one of `storage_addresses`. It is always 0 on PyTorch 2.6 without CUDA.
storage_users: Callable[[int], int] = getattr(torch._C, "_storage_Use_Count", lambda _: 0)
#: Private operations that reach ``__torch_function__``.
UNSCALE = "_amp_foreach_non_finite_check_and_unscale_"
FOREACH_NORM = "_foreach_norm"
WITHOUT_VALUES = ("_is_view", "_has_compatible_shallow_copy_type")


def storage_addresses(tensors: Iterable[torch.Tensor]) -> list[int]:
    return [tensor.untyped_storage()._cdata for tensor in tensors]


def without_memory(kind: type[Subclass], shape: Sequence[int], like: torch.Tensor) -> Subclass:
    """A tensor for which ``__torch_dispatch__`` does everything. Native code that asks for its address raises."""
    tensor = torch.Tensor._make_wrapper_subclass(kind, shape, dtype=like.dtype, device=like.device)
    torch._C._set_throw_on_mutable_data_ptr(tensor)
    return tensor


def is_held_natively(tensor: torch.Tensor) -> bool:
    """Whether more than its Python object refers to it."""
    with torch._C.DisableTorchFunction():
        return bool(tensor._use_count() > 1)


def exchange(one: torch.Tensor, other: torch.Tensor) -> None:
    """Gives each object the other's tensor and class. Neither may be held natively."""
    torch._C._swap_tensor_impl(one, other)
    one.__class__, other.__class__ = other.__class__, one.__class__


def is_dtensor(value: Any) -> bool:
    """Whether it is a tensor that is divided among the ranks, as under FSDP2."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def is_fsdp_unit(module: object) -> bool:
    """Whether ``fully_shard`` was called on it, so that collectives surround its forward and backward passes."""
    return isinstance(module, getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ()))


def stored_values(tensor: torch.Tensor) -> torch.Tensor:
    """Also of a sparse tensor that is not coalesced."""
    return tensor._values() if tensor.is_sparse else tensor


def take_hooks(weight: torch.Tensor) -> tuple[OrderedDict, OrderedDict]:
    """Removes and returns the gradient's hooks. Also returns those that follow its accumulation, which stay."""
    hooks = weight._backward_hooks
    if hooks is not None:
        weight._backward_hooks = None
    after = weight._post_accumulate_grad_hooks or OrderedDict()
    return OrderedDict() if hooks is None else hooks, after


# Autograd.

will_run: Callable[[Any], bool] = torch._C._will_engine_execute_node
#: The number of the running backward pass, or -1 outside of one.
pass_number: Callable[[], int] = torch._C._current_graph_task_id


def context_of_pass() -> contextvars.Context | None:
    """That of the thread that started the running backward pass. Only recent versions of PyTorch pass it on."""
    return torch._C._get_obj_in_tls("context") if torch._C._is_key_in_tls("context") else None


def has_saved_tensor_hooks() -> bool:
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks(""):
            return False
    except RuntimeError:
        return True


def at_end_of_pass(callback: Callable[[], None]) -> None:
    Variable._execution_engine.queue_callback(callback)


def sum_by_row(values: torch.Tensor, ids: torch.Tensor, rows: int, padding: int | None) -> torch.Tensor:
    """The backward pass of summed bags that have one id each, without their forward pass."""
    bags = torch.arange(len(ids), dtype=ids.dtype, device=ids.device)
    # Only other modes read the bags' sizes and maxima.
    arguments = (values.contiguous(), ids.contiguous(), bags, bags, bags, rows, False, 0, None)
    return torch.ops.aten._embedding_bag_dense_backward(*arguments, -1 if padding is None else padding)


def bag_maxima(
    weight: torch.Tensor, ids: torch.Tensor, offsets: torch.Tensor, has_last_offset: bool, padding: object
) -> tuple[torch.Tensor, torch.Tensor]:
    """The size of each bag without its padding, and for each of its columns the id that has the maximum."""
    return torch.embedding_bag(weight, ids, offsets, False, 2, False, None, has_last_offset, padding)[2:]


@torch.no_grad()
def copy_each(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    """On a GPU, the tensors of one dtype share a few kernels."""
    for dtype in dict.fromkeys(one.dtype for one in targets):
        pairs = [pair for pair in zip(targets, sources) if pair[0].dtype is dtype]
        torch._foreach_copy_([target for target, _ in pairs], [source for _, source in pairs], non_blocking=True)


def is_profiling() -> bool:
    return bool(torch.autograd._profiler_enabled())


# Modules.

#: A module's own dicts, which may be changed.
parameters_of = operator.attrgetter("_parameters")
children_of = operator.attrgetter("_modules")
unsaved_buffers_of = operator.attrgetter("_non_persistent_buffers_set")
#: The attributes in which ``torch.compile``, activation checkpointing and FSDP keep the module that they wrap.
COMPILED = "_orig_mod"
WRAPPED = (COMPILED, "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
#: The state of a copy must not call the original's compiled code.
NOT_COMPILED = {"_compiled_call_impl": None}
_CALL_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_GLOBAL_CALL_HOOKS = (
    "_global_forward_pre_hooks",
    "_global_forward_hooks",
    "_global_backward_pre_hooks",
    "_global_backward_hooks",
)


def with_parameter(state: dict[str, Any], name: str, parameter: torch.Tensor) -> dict[str, Any]:
    """The result of a module's ``__getstate__()``, with this parameter."""
    return {**state, "_parameters": {**state["_parameters"], name: parameter}}


class OwnWeights(nn.Module):
    """A module whose weight PyTorch must not move, save or load. Each method takes PyTorch's own first."""

    _convert_weights: Callable[..., Any]
    _save_weights: Callable[..., None]
    _load_weights: Callable[..., None]

    def _replicate_for_data_parallel(self) -> Any:
        raise RuntimeError("nn.DataParallel cannot replicate a module on the cluster: use DistributedDataParallel")

    def _apply(self, *args: Any, **kwargs: Any) -> Any:
        return self._convert_weights(super()._apply, *args, **kwargs)

    def _save_to_state_dict(self, *args: Any, **kwargs: Any) -> None:
        self._save_weights(super()._save_to_state_dict, *args, **kwargs)

    def _load_from_state_dict(self, *args: Any) -> None:
        self._load_weights(super()._load_from_state_dict, *args)


class Resizable(nn.Module):
    """A module that fits its tensors to a state before PyTorch compares their shapes."""

    def resize_for(self, state: dict[str, object], prefix: str) -> None:
        raise NotImplementedError

    def _load_from_state_dict(self, *args: Any) -> None:
        self.resize_for(*args[:2])
        super()._load_from_state_dict(*args)


def route_calls(module: nn.Module, function: Callable) -> None:
    """Replaces the call of a module as its ``compile()`` does, unless something has."""
    if module._compiled_call_impl is None:
        module._compiled_call_impl = function


def call_unrouted(module: nn.Module, args: tuple, kwargs: dict) -> Any:
    return module._call_impl(*args, **kwargs)


def has_call_hooks(module: nn.Module) -> bool:
    """Whether a call of the module runs hooks, including those for all modules."""
    return any(map(vars(module).get, _CALL_HOOKS)) or any(map(vars(nn.modules.module).get, _GLOBAL_CALL_HOOKS))


def swap_load_hooks(module: nn.Module, hooks: dict) -> dict:
    """Replaces the hooks that precede the loading of a state, and returns the former ones."""
    former, module._load_state_dict_pre_hooks = module._load_state_dict_pre_hooks, hooks
    return former


def add_state_hooks(module: nn.Module, after_save: Callable, before_load: Callable) -> tuple[int, int]:
    """Returns the hooks' ids."""
    return module._register_state_dict_hook(after_save).id, module._register_load_state_dict_pre_hook(before_load).id


def remove_hooks(module: nn.Module, ids: Iterable[int], after_forward: int | None) -> None:
    """`ids` are those of `add_state_hooks`, and then those of hooks that precede ``forward``."""
    after_save, before_load, *before_forward = ids
    del module._state_dict_hooks[after_save], module._load_state_dict_pre_hooks[before_load]
    for hook in before_forward:
        del module._forward_pre_hooks[hook]
    if after_forward is not None:
        module._forward_hooks.pop(after_forward, None)
        module._forward_hooks_always_called.pop(after_forward, None)


def override_conversion(module: nn.Module, function: Callable | None) -> None:
    """Makes ``to()`` and its relatives of this one module call `function`. None undoes that."""
    if function is None:
        vars(module).pop("_apply", None)
    else:
        vars(module)["_apply"] = function


def convert_plainly(module: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
    """What `override_conversion` has replaced."""
    return type(module)._apply(module, *args, **kwargs)


# Optimizers.


def may_have_optimizers() -> bool:
    """False only if this process has made none. PyTorch marks the class of one that it builds or unpickles."""
    classes = [torch.optim.Optimizer]
    for kind in classes:
        # Another library's class may skip PyTorch's constructor.
        if hasattr(kind.step, "hooked") or not kind.__module__.startswith(("torch.", "evershard.")):
            return True
        classes += kind.__subclasses__()
    # Building one also loads the compiler, which covers a version without that mark.
    return "torch._dynamo" in sys.modules


def load_hooks_of(optimizer: torch.optim.Optimizer) -> tuple[list[Callable], list[Callable]]:
    """Those before and after ``load_state_dict()``."""
    before = optimizer._optimizer_load_state_dict_pre_hooks
    after = optimizer._optimizer_load_state_dict_post_hooks
    return list(before.values()), list(after.values())


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """False for a wrapper that has skipped the constructor of its base class."""
    return "_optimizer_step_post_hooks" in vars(optimizer)


def mark_stepped(optimizer: torch.optim.Optimizer) -> None:
    """Keeps a scheduler from warning that it steps before its optimizer."""
    optimizer._opt_called = True


# Ranks, checkpoints and loaders.


def default_store() -> Any:
    return dist.distributed_c10d._get_default_store()


def collective_counter(group: Any) -> Callable[[], int] | None:
    """The result counts the collectives that this rank has entered. None unless all of the group's backends do."""
    try:
        backends = list(map(group._get_backend, group._device_types))
        counters = [backend._get_sequence_number_for_group for backend in {id(one): one for one in backends}.values()]

        def count() -> int:
            return sum(counter() for counter in counters)

        count()
    except (AttributeError, RuntimeError):
        return None
    return count


def counts_joined_ranks(ddp: Any) -> bool:
    """Whether DDP's mean counts the ranks that have run out of data. `ddp` may be None."""
    return bool(getattr(ddp, "_divide_by_initial_world_size", True))


def makes_own_state(planner: Any) -> bool:
    """Whether a load planner fills a state of uninitialized tensors."""
    return type(planner).__name__ == "_EmptyStateDictLoadPlanner"


def has_plain_iterator(loader: DataLoader) -> bool:
    return type(loader)._get_iterator is DataLoader._get_iterator


def stop_workers(iterator: Any) -> None:
    """Of a DataLoader's iterator."""
    iterator._shutdown_workers()
