"""Lets ``torch.compile`` compile the dense layers of a model whose ``forward`` it gives up on.

A lookup is a graph break, and after one inside a loop the whole ``forward`` runs as plain Python. The compiler still
takes each function that it calls, except for PyTorch's own. So each layer of PyTorch's gets a function around it.
"""

from __future__ import annotations

import types
from typing import Any

from torch import nn

from evershard._torch.compat import private


def expose(module: nn.Module) -> None:
    """Applies to the largest parts of a model that have no table. Copies of the model are not affected."""
    for child in module.children():
        is_container = type(child).forward is nn.Module.forward
        if is_container or any(isinstance(one, private.OwnWeights) for one in child.modules()):
            expose(child)
        elif type(child).forward.__module__.startswith("torch.nn.") and any(True for _ in child.parameters()):
            # The compiler keeps a limited number of graphs, and the sizes that it has seen, for each piece of code.
            code = _call.__code__.replace(co_name=f"{type(child).__name__}_{id(child):x}")
            private.route_calls(child, types.MethodType(types.FunctionType(code, globals()), child))


def _call(layer: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    return private.call_unrouted(layer, args, kwargs)
