"""Makes the version of a parameter on the meta device count writes through ``.data``, and survive a deep copy.

Such a parameter has no values, so only its version shows `convert` that the script has initialized it. PyTorch gives
``.data`` and a deep copy versions of their own. The wrappers wait for the first embedding on that device.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.modules import module as modules

_DATA = vars(torch._C.TensorBase)["data"]
_DEEPCOPY = nn.Parameter.__deepcopy__
_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)


def install() -> None:
    modules.register_module_parameter_registration_hook(_at_parameter)
    # accelerate moves a parameter to the meta device after it is registered.
    modules.register_module_module_registration_hook(_at_module)


def _at_parameter(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
    if isinstance(module, _EMBEDDINGS) and _is_meta(parameter) and "data" not in vars(nn.Parameter):
        nn.Parameter.data = property(_get_data, _set_data)  # type: ignore[assignment]
        nn.Parameter.__deepcopy__ = _deepcopy  # type: ignore[method-assign, assignment]


def _at_module(parent: nn.Module, name: str, child: nn.Module | None) -> None:
    if isinstance(child, _EMBEDDINGS):
        _at_parameter(child, "weight", child._parameters.get("weight"))


def _is_meta(parameter: torch.Tensor | None) -> bool:
    return parameter is not None and type(parameter) is nn.Parameter and parameter.is_meta


def _deepcopy(parameter: nn.Parameter, memo: dict[int, object]) -> nn.Parameter:
    copy: nn.Parameter = _DEEPCOPY(parameter, memo)
    if _is_meta(parameter) and not (parameter.is_inference() or copy.is_inference()):
        for _ in range(parameter._version - copy._version):
            torch.autograd.graph.increment_version(copy)
    return copy


def _get_data(parameter: nn.Parameter) -> torch.Tensor:
    data: torch.Tensor = parameter.detach() if _is_meta(parameter) else _DATA.__get__(parameter)
    return data


def _set_data(parameter: nn.Parameter, values: torch.Tensor) -> None:
    """``Module.to()`` assigns the parameter itself, or a tensor of another dtype."""
    is_write = _is_meta(parameter) and values is not parameter and values.dtype == parameter.dtype
    _DATA.__set__(parameter, values)
    if is_write:
        torch.autograd.graph.increment_version(parameter)
