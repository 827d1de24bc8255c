"""What `make bench-models` puts in the place of a GPU's layers, and of tables in its baseline."""

from __future__ import annotations

import functools
import time
from collections.abc import Iterable, Sequence

import torch
from torch import nn
from torch.autograd.function import FunctionCtx

#: The floats of a 4 KiB page.
PAGE = 1024


@functools.cache
def noise(shape: torch.Size, device: torch.device, lookup: int) -> torch.Tensor:
    """The same random values in each call, so that a step does not pay for them."""
    generator = torch.Generator().manual_seed(lookup)
    return torch.randn(shape, generator=generator).to(device)


class NoiseGradients(torch.autograd.Function):
    """A loss that gives each input a dense, incompressible gradient without computing anything."""

    @staticmethod
    def forward(ctx: FunctionCtx, *inputs: torch.Tensor) -> torch.Tensor:
        ctx.gradients = tuple(noise(one.shape, one.device, at) for at, one in enumerate(inputs))
        return torch.zeros(())

    @staticmethod
    def backward(ctx: FunctionCtx, _: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return ctx.gradients


class SleepingLayers(nn.Module):
    """Sleeps for the time of both passes. DDP exchanges the gradient of only one number, as a GPU would do the rest."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds
        self.anchor = nn.Parameter(torch.zeros(1))

    def forward(self, rows: list[torch.Tensor], _target: torch.Tensor) -> torch.Tensor:
        time.sleep(self.seconds)
        return NoiseGradients.apply(self.anchor, *rows)


class AdamState(torch.optim.Optimizer):
    """Has random tensors like the weights of `shapes` and their two moments. A step changes a value in each page.

    The weights are here too, because DDP would reduce a gradient for each parameter on the CPU. A run treats the
    optimizer state of a parameter under DDP as equal on all ranks, like the parameter itself.
    """

    def __init__(self, parameters: Iterable[nn.Parameter], shapes: Sequence[torch.Size]) -> None:
        super().__init__(parameters, {"lr": 1e-3})
        (self.anchor,) = self.param_groups[0]["params"]
        generator = torch.Generator().manual_seed(0)
        self.state[self.anchor] = {
            f"{part} {at}": torch.rand(shape, generator=generator)
            for at, shape in enumerate(shapes)
            for part in ("weight", "mean", "square")
        }

    def step(self, closure: None = None) -> None:
        for tensor in self.state[self.anchor].values():
            tensor.view(-1)[::PAGE].add_(self.param_groups[0]["lr"])


class FreeTables(nn.Module):
    """Returns constant rows, whatever the ids, and drops their gradients."""

    def __init__(self, dim: int, device: torch.device, needs_gradients: bool) -> None:
        super().__init__()
        self.dim = dim
        self.device = device
        self.needs_gradients = needs_gradients

    def forward(self, ids: list[torch.Tensor]) -> list[torch.Tensor]:
        rows = [noise(torch.Size([*one.shape, self.dim]), self.device, at) for at, one in enumerate(ids)]
        return [one.detach().requires_grad_(self.needs_gradients) for one in rows]
