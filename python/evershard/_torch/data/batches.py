"""A loader's batches, and the one after the current batch where it can be had without changing them."""

from __future__ import annotations

import contextlib
import inspect
import logging
import random
import warnings
from collections import deque
from collections.abc import Callable, Iterator, MappingView
from time import monotonic
from types import MappingProxyType
from typing import Any

import numpy as np
import torch

from evershard._torch.compat import private
from evershard._torch.compat.preview import NoPreview, is_inert, preview
from evershard._torch.device import attributes_of
from evershard.errors import PerformanceWarning

#: Of a larger array, evenly spaced elements are compared.
COMPARED_ELEMENTS_MAX = 1 << 17

_COLLECTIONS: Any = (list, tuple, set, frozenset, deque, MappingView)
log = logging.getLogger("evershard")


class Batches:
    """Calls `iterator` exactly when it is called itself, unless `read_ahead` is true.

    Args:
        read_ahead: whether to advance the iterator early if it has no preview.
        has_position: whether the program can save the loader's position, which rules out advancing it early.
        before_read: precedes each call of the iterator.
    """

    def __init__(
        self,
        iterator: Iterator[Any],
        read_ahead: bool = False,
        has_position: bool = False,
        before_read: Callable[[], None] = lambda: None,
    ):
        self.iterator, self._before_read = iterator, before_read
        self._read_ahead, self._has_position = read_ahead, has_position
        #: The time spent in the iterator.
        self.seconds = 0.0
        self._current: Any = None
        self._ahead: list[Any] = []
        self._error: Exception | None = None
        #: One batch is read in its turn and checked before any is read early.
        self._must_check = self._is_checked = False
        self._is_explained = read_ahead

    @property
    def may_depend_on_step(self) -> bool:
        """Whether asking for the next batch may run code that looks at the step before."""
        return not (self._ahead or is_inert(self.iterator))

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None
        if self._ahead:
            self._current = self._ahead.pop()
        elif self._must_check:
            self._current = self._read(is_early=False)
        else:
            self._before_read()
            self._current = self._advance()
        return self._current

    def upcoming(self) -> list[Any]:
        """A hint of the next batch in a list, or an empty list.

        Raises:
            RuntimeError: reading ahead overwrote the current batch.
        """
        if self._ahead or self._error is not None:
            return self._ahead[:]
        try:
            return preview(self.iterator, self._current)
        except NoPreview as error:
            reason = str(error)
        if not self._is_explained:
            self._is_explained = True
            # Not a warning: the loop is correct, and only slower.
            log.info(
                "pipeline() pulls no rows early, because the loader %s. Use a list or a DataLoader with workers, or "
                "pass read_ahead=True if the loader and the training step share no state",
                reason,
            )
        elif self._read_ahead and self._has_position:
            self._refuse(
                f"{reason}, and reading ahead would change its saved position. Use a list or a DataLoader with "
                "workers, which are previewed instead, or remove read_ahead=True"
            )
        elif self._read_ahead and not self._is_checked:
            self._must_check = True
        elif self._read_ahead:
            batch = self._read(is_early=True)
            if self._error is None:
                self._ahead.append(batch)
        return self._ahead[:]

    def _advance(self) -> Any:
        began = monotonic()
        batch = next(self.iterator)
        self.seconds += monotonic() - began
        return batch

    def _read(self, is_early: bool) -> Any:
        """Advances the iterator, and checks for the effects that can be detected."""
        self._before_read()
        batch, contents, generators = None, _contents(self._current), _random_state()
        try:
            batch = self._advance()
        except Exception as error:
            if not is_early:
                raise
            self._error = error
        self._must_check, self._is_checked = False, True
        if _contents(self._current) != contents:
            if is_early:
                raise RuntimeError(
                    "the loader overwrote the current batch when pipeline() read the next one: "
                    "yield copies, or remove read_ahead=True"
                )
            self._refuse("overwrites its previous batch: yield copies")
        elif _random_state() != generators:
            effect = ", and has drawn one batch's numbers early" if is_early else ""
            self._refuse(f"draws from a global random generator{effect}: give it its own, or use DataLoader workers")
        return batch

    def _refuse(self, reason: str) -> None:
        self._read_ahead = False
        warn_of_refusal(reason)


def warn_of_refusal(reason: str) -> None:
    warnings.warn(f"pipeline() stops reading ahead, because the loader {reason}", PerformanceWarning, stacklevel=2)


def _contents(batch: Any) -> list[Any]:
    """A comparable copy of everything that the batch refers to."""
    contents: list[Any] = []
    seen, stack = {}, [batch]
    while stack:
        value = stack.pop()
        if isinstance(value, (int, str, bytes, type(None))):
            contents.append(value)
        elif id(value) not in seen and not (inspect.isclass(value) or inspect.ismodule(value) or callable(value)):
            seen[id(value)] = value
            contents.append(_memory(value))
            if isinstance(value, np.ndarray):
                stack.extend(value.flat if value.dtype == object else ())
            elif not isinstance(value, (torch.Tensor, Iterator)):
                stack.extend(_parts(value))
    return contents


def _parts(value: Any) -> list[Any]:
    """The items and attributes that a value stores."""
    # pandas keeps its arrays in native objects.
    if type(value).__module__.startswith("pandas") and hasattr(value, "to_numpy"):
        return [value.to_numpy()]
    parts = list(attributes_of(value).values())
    if isinstance(value, (dict, MappingProxyType)):
        return [*parts, *(dict.items(value) if isinstance(value, dict) else value.items())]
    return [*parts, *value] if isinstance(value, _COLLECTIONS) else parts


def _memory(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        try:
            value = value.detach().numpy()
        except (TypeError, RuntimeError):
            if value.device.type != "cpu" or value.dtype != torch.bfloat16:
                # Reading a device's memory would wait for its kernels. Inference tensors have no version.
                return None if value.is_inference() else private.version_of(value)
            value = value.detach().view(torch.int16).numpy()
    if isinstance(value, float):
        return value.hex()
    if not isinstance(value, np.ndarray):
        with contextlib.suppress(TypeError, ValueError, BufferError):
            return memoryview(value).tobytes()
        return type(value)
    if value.size > COMPARED_ELEMENTS_MAX:
        return value.shape, value.flat[:: value.size // COMPARED_ELEMENTS_MAX * 2 + 1].tobytes()
    return value.shape, value.tobytes()


def _random_state() -> tuple:
    numpy: Any = np.random.get_state()
    cuda = [torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else []
    tensors = [state.numpy().tobytes() for state in (torch.get_rng_state(), *cuda)]
    return tensors, _contents(numpy), random.getstate()
