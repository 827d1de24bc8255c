"""The update rules for every device other than the CPU. common/schema/src/optimizer/ has the servers' version.

All operators are elementwise, reduce within one row, or write distinct rows. So the bits are the same in each run.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

_LARGEST = torch.finfo(torch.float32).max
#: What ``clip_grad_norm_`` adds to a norm.
_NORM_EPS = 1e-6
_WORD = (1 << 32) - 1
#: The bits of a float64's mantissa that a float32 lacks.
_EXTRA_BITS = (1 << 29) - 1
_HALVES = {"bf16": torch.bfloat16, "f16": torch.float16}


class Kernel(NamedTuple):
    """What the tables of one update have in common."""

    #: The floats of a row's weights, and of all of it.
    width: tuple[int, int]
    dtype: str
    rule: str
    numbers: Sequence[float]
    weight_decay: float
    clip_value: float
    clip_norm: float


class Columns(NamedTuple):
    """Each has an element for every row, or none if the kernel does not need it."""

    places: Tensor
    sources: Tensor
    rates: Tensor
    steps: Tensor
    seeds: Tensor
    noise: Tensor


class _Rows(NamedTuple):
    """A rule changes the first two in place, and may overwrite the third."""

    weights: Tensor
    state: Tensor
    gradient: Tensor
    #: A column.
    rate: Tensor
    columns: Columns


def update(pool: Tensor, gradients: Tensor, kernel: Kernel, columns: Columns) -> None:
    """Applies rows of `gradients` to rows of `pool`, without a wait."""
    dim, floats = kernel.width
    records = pool.index_select(0, columns.places)
    weights, state = records.split([dim, floats - dim], 1)
    gradient = _clipped(gradients.index_select(0, columns.sources), kernel)
    rate = columns.rates.unsqueeze(1)
    if kernel.weight_decay and kernel.rule == "adamw":
        weights.mul_((1 - rate.double() * kernel.weight_decay).float())
    elif kernel.weight_decay:
        gradient.add_(weights * kernel.weight_decay)
    _RULES[kernel.rule](_Rows(weights, state, gradient, rate, columns), *kernel.numbers)
    if kernel.dtype in _HALVES:
        weights.copy_(_rounded(weights, _HALVES[kernel.dtype], columns.seeds))
    pool.index_copy_(0, columns.places, records)


def _clipped(gradient: Tensor, kernel: Kernel) -> Tensor:
    if kernel.clip_value:
        gradient.clamp_(-kernel.clip_value, kernel.clip_value)
    if not kernel.clip_norm:
        return gradient
    # No finite gradient overflows in float64.
    wide = gradient.double()
    factor = kernel.clip_norm / (torch.linalg.vector_norm(wide, dim=1, keepdim=True) + _NORM_EPS)
    return wide.mul_(factor.clamp_(max=1)).float()


def _extend(sums: Tensor, terms: Tensor, noise: Tensor) -> Tensor:
    """Adds in place. After a million updates, a row's sums round stochastically, so that small terms still count."""
    if not len(noise):
        return sums.add_(terms)
    noise = noise.unsqueeze(1)
    bits = (sums.double() + terms).view(torch.int64) + noise
    long = (bits & ~_EXTRA_BITS).view(torch.float64).float()
    return sums.copy_(torch.where(noise < 0, sums + terms, long))


def _sgd(rows: _Rows) -> None:
    rows.weights.sub_(rows.gradient.mul_(rows.rate))


def _momentum(rows: _Rows, momentum: float, dampening: float, is_nesterov: float) -> None:
    weights, velocity, gradient, rate, columns = rows
    # A row's first velocity is its whole gradient.
    damped = gradient * torch.where(columns.steps <= 1, 1.0, 1 - dampening).unsqueeze(1) if dampening else gradient
    velocity.mul_(momentum).add_(damped)
    weights.sub_((gradient.add_(velocity * momentum) if is_nesterov else velocity) * rate)


def _adagrad(rows: _Rows, eps: float) -> None:
    _descend(rows, rows.gradient.square(), eps)


def _rowwise_adagrad(rows: _Rows, eps: float) -> None:
    _descend(rows, rows.gradient.square().mean(1, keepdim=True), eps)


def _descend(rows: _Rows, squares: Tensor, eps: float) -> None:
    root = _extend(rows.state, squares, rows.columns.noise).sqrt()
    rows.weights.sub_(rows.gradient.mul_(rows.rate).div_(root.add_(eps)))


def _moments(rows: _Rows, beta1: float, beta2: float) -> tuple[Tensor, Tensor]:
    first, second = rows.state.chunk(2, 1)
    first.mul_(beta1).add_(rows.gradient * (1 - beta1))
    second.mul_(beta2).add_((rows.gradient * (1 - beta2)).mul_(rows.gradient))
    return first, second


def _adam(rows: _Rows, beta1: float, beta2: float, eps: float) -> None:
    first, second = _moments(rows, beta1, beta2)
    steps = rows.columns.steps.double().unsqueeze(1)
    size = (rows.rate / (1 - torch.pow(beta1, steps))).float()
    correction = (1 - torch.pow(beta2, steps)).sqrt_().float()
    rows.weights.sub_((first * size).div_(second.sqrt().div_(correction).add_(eps)))


def _sparse_adam(rows: _Rows, beta1: float, beta2: float, eps: float) -> None:
    """Its rate has the corrections."""
    first, second = _moments(rows, beta1, beta2)
    rows.weights.sub_((first * rows.rate).div_(second.sqrt().add_(eps)))


def _rmsprop(rows: _Rows, alpha: float, eps: float, momentum: float, is_centered: float) -> None:
    weights, state, gradient, rate, _ = rows
    square, *others = state.split(weights.shape[1], 1)
    variance = square.mul_(alpha).add_((gradient * (1 - alpha)).mul_(gradient))
    if is_centered:
        mean = others[0].add_((gradient - others[0]).mul_(1 - alpha))
        variance = (square - mean.square()).clamp_(min=0)
    gradient.div_(variance.sqrt().add_(eps))
    weights.sub_((others[-1].mul_(momentum).add_(gradient) if momentum else gradient) * rate)


def _ftrl(rows: _Rows, beta: float, l1: float, l2: float) -> None:
    """A rate of 0 leaves a row as it is."""
    weights, state, gradient, rate, columns = rows
    new = state.clone()
    z, n = new.chunk(2, 1)
    before = n.sqrt()
    root = _held(_extend(n, gradient.square(), columns.noise)).sqrt()
    sigma = _held((root - before).div_(rate))
    _held(z.add_(gradient - _held(sigma.mul_(weights))))
    derived = _held((z.abs() - l1).copysign_(-z).div_(root.add_(beta).div_(rate).add_(l2)))
    weights.copy_(torch.where(rate > 0, derived.masked_fill_(z.abs() <= l1, 0), weights))
    state.copy_(torch.where(rate > 0, new, state))


def _held(values: Tensor) -> Tensor:
    return values.clamp_(-_LARGEST, _LARGEST)


_RULES: dict[str, Callable[..., None]] = {
    "sgd": _sgd,
    "momentum": _momentum,
    "adagrad": _adagrad,
    "rowwise_adagrad": _rowwise_adagrad,
    "adam": _adam,
    "adamw": _adam,
    "sparse_adam": _sparse_adam,
    "rmsprop": _rmsprop,
    "ftrl": _ftrl,
}


def _rounded(weights: Tensor, dtype: torch.dtype, seeds: Tensor) -> Tensor:
    """One of each weight's two neighbors in `dtype`, such that the expected value is the weight."""
    limits = torch.finfo(dtype)
    values = weights.clamp(-limits.max, limits.max)
    bits = values.view(torch.int32).long() & _WORD
    noise = _noise(seeds, bits)
    # That many bits of a float32's mantissa are dropped.
    dropped = 16 if dtype is torch.bfloat16 else 13
    noise >>= 32 - dropped
    magnitude = (((bits & (_WORD >> 1)) + noise) >> dropped << dropped).int().view(torch.float32)
    if dtype is torch.float16:
        # Its subnormal values are multiples of 2^-24.
        fixed = (values.abs().clamp_(max=limits.tiny) * 2.0 ** (24 + dropped)).long()
        magnitude = torch.where(values.abs() < limits.tiny, ((fixed + noise) >> dropped).float() * 2.0**-24, magnitude)
    return torch.where(weights.isfinite(), magnitude.copysign(values), weights)


def _noise(seeds: Tensor, bits: Tensor) -> Tensor:
    """A 32-bit hash of each weight's seed, column and bits."""
    columns = torch.arange(bits.shape[1], device=bits.device) * 0x9E37_79B9
    mixed = (seeds.unsqueeze(1) + columns) & _WORD ^ bits
    mixed = (mixed ^ (mixed >> 16)) * 0x2C1B_3C6D & _WORD
    return (mixed ^ (mixed >> 15)) * 0x297A_2D39 & _WORD
