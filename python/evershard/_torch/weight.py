"""What ``embedding.weight`` returns after `convert`: the weight's attributes, without its values."""

from __future__ import annotations

from typing import Any

import torch


class RemoteWeight:
    """Supports ``shape``, ``size()``, ``dtype``, ``device`` and freezing. Any use of the values raises."""

    __slots__ = ("_module",)

    REMEDY = (
        "the values of this weight are on the cluster: read rows with module(ids), write them with "
        "module.table.assign(), or keep the module local with evershard.torch.convert(exclude=...)"
    )

    def __init__(self, module: Any):
        self._module = module

    @property
    def shape(self) -> torch.Size:
        return torch.Size([self._module.num_embeddings, self._module.embedding_dim])

    def size(self, dim: int | None = None) -> Any:
        return self.shape if dim is None else self.shape[dim]

    @property
    def requires_grad(self) -> bool:
        return self._module._handle.requires_grad

    @requires_grad.setter
    def requires_grad(self, value: bool) -> None:
        self._module._handle.requires_grad_(value)

    def __getattr__(self, name: str) -> Any:
        if name in ("dtype", "device", "requires_grad_"):
            return getattr(self._module._handle, name)
        raise AttributeError(f"weight.{name}: {self.REMEDY}")

    @classmethod
    def __torch_function__(cls, *args: Any, **kwargs: Any) -> Any:
        raise RuntimeError(cls.REMEDY)

    __getitem__ = __setitem__ = __matmul__ = __mul__ = __rmul__ = __pow__ = __torch_function__
