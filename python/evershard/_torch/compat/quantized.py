"""Parameters of tensor subclasses, such as the quantized ones of bitsandbytes and torchao.

A subclass either has memory of its own, as those of bitsandbytes do, or is a *wrapper* that lists its inner tensors in
``__tensor_flatten__``. bitsandbytes adds its scales to the module's state, but cannot always load them from there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping

import torch
from torch import nn

from evershard._torch.compat import private

_PLAIN = (torch.Tensor, nn.Parameter)
#: Is in the key under which bitsandbytes stores a weight's settings, as a tensor of text whose length varies.
SETTINGS = ".quant_state.bitsandbytes__"


def is_subclassed(value: object) -> bool:
    """Lazy parameters and DTensors do not count."""
    if type(value) in _PLAIN or not isinstance(value, torch.Tensor):
        return False
    return not (nn.parameter.is_lazy(value) or private.is_dtensor(value))


def is_wrapper(value: object) -> bool:
    return is_subclassed(value) and hasattr(value, "__tensor_flatten__")


def parts_of(tensor: torch.Tensor) -> dict[str, torch.Tensor]:
    """Plain tensors that share its memory, by what follows its own name: ``""``, or ``".scale"`` for an inner one.

    A wrapper that does not list its inner tensors stays as it is.
    """
    if is_wrapper(tensor):
        inner = ((name, parts_of(getattr(tensor, name))) for name in tensor.__tensor_flatten__()[0])
        return {f".{name}{suffix}": part for name, parts in inner for suffix, part in parts.items()}
    if is_subclassed(tensor) and type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__:
        return {"": private.call_plainly(torch.Tensor.detach, (), (tensor,))}
    return {"": tensor}


def tensors_of(parameter: torch.Tensor) -> list[torch.Tensor]:
    """Its parts, and the scales of a 4-bit weight, which can take an eighth of its size."""
    if type(parameter) in _PLAIN:
        return [parameter]
    scales = getattr(getattr(parameter, "quant_state", None), "absmax", None)
    return [*parts_of(parameter).values(), *([scales] if isinstance(scales, torch.Tensor) else [])]


def load_scales(
    weight: torch.Tensor,
    key: str,
    own: Mapping[str, torch.Tensor],
    given: MutableMapping[str, torch.Tensor],
    is_same: Callable[[torch.Tensor, torch.Tensor], bool],
) -> None:
    """Loads those of a weight of bitsandbytes, and removes them from the `given` state. `own` is the module's state.

    A 4-bit layer refuses them as unexpected keys, and an 8-bit one after its first call.
    """
    if (quantization := getattr(weight, "quant_state", None)) is not None:
        entries = {name: given.pop(name) for name in list(given) if name.startswith(f"{key}.")}
        if not all(name in own and is_same(own[name], one) for name, one in entries.items()):
            loaded = quantization.from_dict({name: one.clone() for name, one in entries.items()}, weight.device)
            # The module refers to this object too.
            vars(quantization).update(vars(loaded))
    name = f"{key.removesuffix('weight')}SCB"
    if hasattr(weight, "SCB") and name in own and name in given and not is_same(own[name], scales := given.pop(name)):
        own[name].copy_(scales)
