"""Turns a model with weights on the cluster into an independent PyTorch model."""

from __future__ import annotations

import contextlib
import copy
import functools
import types
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from evershard._torch.compat import libraries, private
from evershard._torch.compat.contexts import setting
from evershard._torch.grad import Handle, materializing
from evershard._torch.layers import TAKEN_BUFFERS, DenseParameters, Rows, layers_of, lookahead
from evershard._torch.model import mapped, subclasses
from evershard._torch.tables import KeyedRows, upload


class _DetachingCopies(TorchFunctionMode):
    """Lets ``deepcopy`` copy a tensor of an autograd graph, such as an activation that a module has kept."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach().clone()
        return func(*args, **kwargs or {})


def materialize(model: nn.Module) -> nn.Module:
    """Returns a copy of the model with the cluster's current weights as ordinary parameters.

    The copy needs no cluster. Tied weights stay tied. Unlike ``copy.deepcopy()``, it has no size limit.
    Activations that the modules have kept are copied without their autograd graph. The copy of a model of TRL's
    trainers has the ``forward`` of its class again.

    An embedding without ``num_embeddings`` keeps the rows that exist: ``rows[i]`` belongs to ``ids[i]``. It takes the
    same ids as before, and reads all others as zeros, as the original does in eval mode.
    ``ids`` is in ascending ``int64`` order, and ``rows`` ends with two rows of zeros, for the padding and for unknown
    ids. ``torch.export`` or ``torch.jit.script`` makes a copy of such a module that loads without Evershard.

    Raises:
        RuntimeError: a synchronous job has a ``step()`` that is not committed yet, so the rows lack it.
        ValueError: a module overrides the ``forward`` of an :class:`Embedding`, or is a converted subclass without
            ``num_embeddings``, or has the weight of such an embedding, or its ``forward`` was replaced by a function
            that calls the original model.
    """
    return _copy(model, None)


def materialize_on_host(model: nn.Module) -> nn.Module:
    """As `materialize`, but no table passes through the model's device."""
    return _copy(model, torch.device("cpu")).cpu()


def _copy(model: nn.Module, device: torch.device | None) -> nn.Module:
    _refuse_closures(model)
    for dense in {layer.dense for module in model.modules() for layer in layers_of(module)}:
        dense.prepare_tensors()
    ids: dict[nn.Parameter, torch.Tensor] = {}
    with setting(materializing, functools.partial(_parameter, {}, ids, device)), _DetachingCopies():
        plain = copy.deepcopy(model)
    modules: list[Any] = list(plain.modules())
    for dense in {layer.dense for module in modules for layer in layers_of(module)}:
        for name, tensor in dense.shared_buffers.tensors.items():
            dense.shared_buffers.load(name, None, dense.shared_buffers.version, upload.read_tensor(tensor))
    for module in modules:
        if _has_only_trl_forward(module):
            libraries.remove_trl_forward(module)
        for layer in layers_of(module):
            layer.remove()
            for name, parameter in zip(layer.numbers, layer.handles.values()):
                setattr(module, name, parameter)
        for name, value in list(vars(module).items()):
            if isinstance(value, (lookahead.Lookahead, DenseParameters)) or name == TAKEN_BUFFERS:
                delattr(module, name)
        if any(parameter in ids for parameter in module.parameters(recurse=False)):
            _map_ids(module, ids)
    return plain


def _parameter(
    made: dict[tuple, nn.Parameter], ids: dict[nn.Parameter, torch.Tensor], device: torch.device | None, handle: Handle
) -> nn.Parameter:
    """The ordinary parameter that replaces every reference to a handle. That of an unbounded table goes into `ids`."""
    source: Any = handle.source
    module, table = source.member, source.table
    like = (device or handle.like.device, handle.like.dtype)
    if not source.is_table:
        return nn.Parameter(upload.read_tensor(table).to(*like), handle.requires_grad)
    zero_row = None if module.stores_padding() or not source.is_bounded else module.padding_idx
    key = (table.cluster, table.number, module.num_embeddings, zero_row, handle.dtype, handle.device)
    if key not in made and not source.is_bounded:
        keys, rows = table.export()
        existing, values = mapped.ordered(KeyedRows(keys.view(np.uint64), rows))
        made[key] = nn.Parameter(values.to(*like), handle.requires_grad)
        ids[made[key]] = existing.to(like[0])
    elif key not in made:
        made[key] = nn.Parameter(source.all_rows().to(*like), handle.requires_grad)
    return made[key]


def _map_ids(module: Any, ids: dict[nn.Parameter, torch.Tensor]) -> None:
    """For the copy of a module that has the weight of an unbounded table."""
    if not subclasses.is_plain(module) or module.num_embeddings is not None:
        raise ValueError(
            f"a {type(module).__name__} has the weight of an embedding without num_embeddings, whose rows a copy "
            "stores in another order: look ids up by calling an embedding that has no custom forward"
        )
    mapped.take_over(module, ids[module.weight], module.weight)


def _refuse_closures(model: nn.Module) -> None:
    """Functions are not copied, so a ``forward`` that holds the original would keep calling it."""
    live = {id(module) for module in model.modules() if any(isinstance(one, Rows) for one in module.modules())}
    for path, module in model.named_modules():
        # torch.compile's wrapper builds a new forward when it is copied.
        is_compiled = private.COMPILED in private.children_of(module)
        is_replaced = is_compiled or _has_only_trl_forward(module)
        if not is_replaced and _holds(vars(module).get("forward"), live, set(), False):
            raise ValueError(
                f"forward of module {path!r} was replaced by a function that calls the original model, so a copy "
                "would not be independent: unwrap the model first, or bind the function with types.MethodType"
            )


def _has_only_trl_forward(module: nn.Module) -> bool:
    """Without TRL's own arguments, such a ``forward`` does what that of the class does."""
    before = libraries.forward_before_trl(module)
    return isinstance(before, lookahead.Lookahead) or getattr(before, "__func__", None) is type(module).forward


def _holds(value: Any, live: set[int], seen: set[int], is_shared: bool) -> bool:
    """Whether a deep copy of a callable still refers to a live module."""
    if id(value) in seen or isinstance(value, nn.Module):
        return is_shared and id(value) in live
    seen.add(id(value))
    parts: list[Any] = []
    if isinstance(value, types.FunctionType) and value.__globals__ is not vars(lookahead):
        is_shared = True
        parts = list(value.__defaults__ or ())
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable is unbound.
                parts.append(cell.cell_contents)
    elif isinstance(value, types.MethodType):
        parts = [value.__self__, value.__func__]
    elif isinstance(value, functools.partial):
        parts = [value.func, *value.args, *value.keywords.values()]
    elif callable(value) and not isinstance(value, (type, types.FunctionType)):
        parts = list(getattr(value, "__dict__", {}).values())
    return any(_holds(part, live, seen, is_shared) for part in parts)
