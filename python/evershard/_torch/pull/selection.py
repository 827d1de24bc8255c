"""Describes the ids of a lookup as a fixed selection from the inputs, and finds such a description.

A *field* is a whole input, its entry at one index of one axis, or one value of each of its samples. A selection joins
fields, one after the other or as columns. It may add a constant to each, modulo the table's size.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._torch.device import WHOLE, Axes, Inputs, Path, split

#: With fewer samples, unrelated ids too often equal other fields, or differ from them by a constant.
JOINED_SAMPLES_MIN, SHIFTED_SAMPLES_MIN = 2, 8
#: These limit a search: the fields of an input, the runs of a selection, and the equal fields that may start a run.
FIELDS_MAX, RUNS_MAX, STARTS_MAX = 1 << 12, 256, 64

#: An input, and how it is divided into fields.
_View = tuple[Path, Axes]


class Run(NamedTuple):
    """Consecutive fields of one input."""

    path: Path
    axes: Axes = WHOLE
    fields: slice = slice(None)
    #: One constant for all fields, or a column with one for each.
    shift: np.ndarray | None = None


class Selection:
    """The ids that one module looks up."""

    def __init__(self, module: Any, runs: list[Run], is_stacked: bool = False):
        self.module, self._runs, self._is_stacked = module, runs, is_stacked
        self._is_one_run = len(runs) == 1
        self.paths = list(dict.fromkeys(run.path for run in runs))
        recipe = [(run.axes, run.fields, None if run.shift is None else run.shift.tolist()) for run in runs]
        #: Equal for selections that take the same ids from one input, whatever its path.
        self.recipe = (module, repr((recipe, is_stacked)))

    def take(self, inputs: Inputs) -> np.ndarray | None:
        """None if the inputs no longer have what it selects. They must have read its `paths`."""
        blocks = []
        try:
            for path, axes, fields, shift in self._runs:
                ids = inputs.ids[path]
                if ids is None or not (block := ids.fields(axes)[fields]).shape[0]:
                    return None
                block = block if shift is None else _wrapped(block + shift, self.module)
                if self._is_one_run:
                    return block.T if self._is_stacked else block
                blocks.append(block)
            return np.concatenate(blocks).T if self._is_stacked else np.concatenate(blocks, axis=None)
        except ValueError:
            return None


def find_selection(module: Any, ids: np.ndarray, inputs: Inputs) -> Selection | None:
    """The simplest selection that gives these flat ids, if there is one."""
    views, total = _views(inputs, len(ids)), len(ids)
    for may_shift in (False, True):
        lengths = sorted((one for one in views if not may_shift or one >= SHIFTED_SAMPLES_MIN), reverse=True)
        shorter = [length for length in lengths if length < total]
        # Each is the lengths of the fields, and whether they are columns.
        layouts = [([total], False)] if total in lengths else []
        layouts += [([length], True) for length in shorter if total % length == 0]
        for allowed, is_stacked in [*layouts, (shorter, False)] if lengths else ():
            wanted = ids.reshape(allowed[0], -1).T.ravel() if is_stacked else ids
            runs = _cover(module, wanted, inputs, [view for length in allowed for view in views[length]], may_shift)
            if runs:
                return Selection(module, runs, is_stacked)
    return None


def _views(inputs: Inputs, total: int) -> dict[int, list[_View]]:
    """Those whose fields could be among `total` ids, by the length of a field."""
    views = collections.defaultdict(list)
    for path, array in inputs.arrays().items():
        shape = tuple(array.shape)
        is_float = array.is_floating_point() if isinstance(array, torch.Tensor) else array.dtype.kind == "f"
        # Converting images would be slow.
        if is_float and len(shape) > 3:
            continue
        choices: list[Axes] = [WHOLE, *((axis, axis + 1) for axis in reversed(range(len(shape))))]
        for axes in [*choices, (1, None)] if len(shape) > 2 else choices:
            before, count, after = split(shape, axes)
            length = before * after
            # Fields along the first axis are probably samples, and a choice of samples is rarely fixed.
            is_part = JOINED_SAMPLES_MIN <= length < total and (axes != (0, 1) or count <= length)
            is_part = is_part and not (is_float and total % length)
            if (length == total > 0 or is_part) and (axes == WHOLE or 1 < count <= FIELDS_MAX):
                views[length].append((path, axes))
    return views


def _cover(module: Any, wanted: np.ndarray, inputs: Inputs, views: list[_View], may_shift: bool) -> list[Run]:
    """Runs whose fields are `wanted`, one after the other. Empty if there are none."""
    runs: list[Run] = []
    while len(wanted):
        longest, best = 0, None
        for size, run in (one for view in views for one in _runs(module, wanted, inputs, view, may_shift)):
            if size > longest:
                longest, best = size, run
            if size == len(wanted):
                break
        if best is None or len(runs) == RUNS_MAX:
            return []
        runs.append(best)
        wanted = wanted[longest:]
    return runs


def _runs(module: Any, wanted: np.ndarray, inputs: Inputs, view: _View, may_shift: bool) -> Iterator[tuple[int, Run]]:
    """The runs of one view with which `wanted` starts, each with its number of ids."""

    def match(rows: np.ndarray, fields: np.ndarray) -> np.ndarray:
        if not may_shift:
            return (rows == fields).all(1)
        shifts = _wrapped(rows - fields, module)
        return (shifts == shifts[:, :1]).all(1)

    inputs.read(view[:1])
    fields = inputs.ids[view[0]].fields(view[1])  # type: ignore[union-attr]
    count, length = fields.shape
    rows = wanted[: len(wanted) // length * length].reshape(-1, length)
    if not len(rows):
        return
    # The first samples rule out most fields.
    starts = np.flatnonzero(match(rows[:1, :SHIFTED_SAMPLES_MIN], fields[:, :SHIFTED_SAMPLES_MIN]))
    for start in starts[match(rows[:1], fields[starts])][:STARTS_MAX].tolist() if len(starts) else ():
        size = int(np.append(match(rows[: count - start], fields[start : start + len(rows)]), False).argmin())
        stop, shift = start + size, None
        if may_shift:
            shift = _wrapped(rows[:size, :1] - fields[start:stop, :1], module)
            shift = shift[:1] if (shift == shift[0]).all() else shift
        # The length of sequences may vary, so `x[:, :-1]` and `x[:, -1]` count from the end.
        if 2 * size > count:
            yield size * length, Run(*view, slice(start, stop - count or None), shift)
        else:
            yield size * length, Run(*view, slice(-size, None) if stop == count else slice(start, stop), shift)


def _wrapped(ids: np.ndarray, module: Any) -> np.ndarray:
    return ids % module.num_embeddings if 0 < (module.num_embeddings or 0) < 1 << 63 else ids
