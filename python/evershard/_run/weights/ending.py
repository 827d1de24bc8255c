"""The layers with which a run's last loop has ended, if no commit has them.

A restart repeats the code since the last commit, so it needs the layers of that commit. Readers need the result of
that code, such as BatchNorm's new statistics. The journal keeps it for them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from evershard._run.stored import layers


class Ending:
    """A copy on the host. It leaves out sharded tensors, which only all ranks together could read."""

    def __init__(self, model: nn.Module):
        state = layers.state_of(model)
        self._shapes = layers.shapes_of(state)
        self._tensors = {
            layers.plain_key(key): one.to("cpu", copy=True)
            for key, one in state.items()
            if layers.plain_key(key) in self._shapes and type(one) is torch.Tensor and _is_dense(one)
        }

    def merged(self, stored: Mapping[str, Any]) -> dict[str, Any] | None:
        """The `stored` layers with these values. None if that changes nothing, or the model's structure differs."""
        if layers.shapes_of(stored) != self._shapes:
            return None
        changed = {}
        for key, old in stored.items():
            new = self._tensors.get(layers.plain_key(key))
            if new is not None and not torch.equal(new.to(old.dtype), old.cpu()):
                changed[key] = new
        return {**stored, **changed} if changed else None


def _is_dense(tensor: torch.Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_quantized)
