"""Describes the ids of a lookup as a fixed selection from the inputs, and finds such a description.

A *field* is a whole input, its entry at one index of one axis, or one value of each of its samples. A selection joins
fields, one after the other or as columns. It may add a constant to each, modulo the table's size.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._torch.device import WHOLE, Axes, Inputs, Path, split

#: With fewer samples, unrelated ids too often equal other fields, or differ from them by a constant.
JOINED_SAMPLES_MIN, SHIFTED_SAMPLES_MIN = 2, 8
#: These limit a search: the fields of an input, the runs of a selection, and the equal fields that may start a run.
FIELDS_MAX, RUNS_MAX, STARTS_MAX = 1 << 12, 256, 64
#: How many ids of each field an `Index` keeps.
PROBES = 8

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


class Index:
    """The views of some inputs, with a few ids of each field that a search has read.

    A later search rules out most of those fields in one array operation, instead of visiting each input again.
    """

    def __init__(self, inputs: Inputs):
        self._inputs = inputs
        found = sorted(_views(inputs), key=lambda one: -one[1])
        self._views = [one[0] for one in found]
        #: Of each view's fields, in descending order.
        self.lengths = np.array([one[1] for one in found], np.int64)
        self._may_join, self._is_float = (np.array([one[at] for one in found], bool) for at in (2, 3))
        self._is_read = np.zeros(len(found), bool)
        #: Blocks with a row for each field: the number of its view, positions in the field, and its ids there.
        self._probes = [np.empty((0, 1 + 2 * PROBES), np.int64)]

    def fitting(self, total: int) -> np.ndarray:
        """A mask of the views whose fields could be among `total` ids."""
        is_part = self._may_join & (self.lengths < total) & ~(self._is_float & (total % self.lengths > 0))
        return is_part | (self.lengths == total)

    def candidates(
        self, module: Any, wanted: np.ndarray, allowed: np.ndarray, may_shift: bool
    ) -> Iterator[tuple[_View, np.ndarray]]:
        """The allowed views with their fields, except those that cannot have one with which `wanted` starts."""
        if len(self._probes) > 1:
            self._probes = [np.concatenate(self._probes)]
        probes = self._probes[0][allowed[self._probes[0][:, 0]]]
        ids = wanted.take(probes[:, 1 : 1 + PROBES], mode="clip")
        is_candidate = allowed & ~self._is_read
        is_candidate[probes[_match(module, ids, probes[:, 1 + PROBES :], may_shift), 0]] = True
        for number in np.flatnonzero(is_candidate).tolist():
            if (fields := self._read(number)) is not None:
                yield self._views[number], fields

    def _read(self, number: int) -> np.ndarray | None:
        path, axes = self._views[number]
        self._inputs.read([path])
        ids = self._inputs.ids[path]
        # The program may have changed the input in place.
        if ids is None or not (fields := ids.fields(axes)).size:
            return None
        if not self._is_read[number]:
            # They are spread out, because sequences often start or end with padding.
            places = np.arange(PROBES) * (fields.shape[1] - 1) // (PROBES - 1)
            probes = np.full((len(fields), 1 + 2 * PROBES), number)
            probes[:, 1 : 1 + PROBES], probes[:, 1 + PROBES :] = places, fields[:, places]
            self._probes.append(probes)
            self._is_read[number] = True
        return fields


def find_selection(module: Any, ids: np.ndarray, index: Index) -> Selection | None:
    """The simplest selection that gives these flat ids, if there is one."""
    total, lengths = len(ids), index.lengths
    fitting = index.fitting(total)
    for may_shift in (False, True):
        usable = fitting & (lengths >= SHIFTED_SAMPLES_MIN) if may_shift else fitting
        # First one field, then fields of one length as columns, and then any fields one after the other.
        for length in dict.fromkeys(lengths[usable & (total % lengths == 0)].tolist()):
            columns = ids.reshape(length, -1).T.ravel()
            if runs := _cover(module, columns, index, usable & (lengths == length), may_shift):
                return Selection(module, runs, is_stacked=length < total)
        if runs := _cover(module, ids, index, usable & (lengths < total), may_shift):
            return Selection(module, runs)
    return None


def _views(inputs: Inputs) -> Iterator[tuple[_View, int, bool, bool]]:
    """Each with the length of its fields, whether they may be joined, and whether they are floats."""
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
            may_join = length >= JOINED_SAMPLES_MIN and (axes != (0, 1) or count <= length)
            if length and (axes == WHOLE or 1 < count <= FIELDS_MAX):
                yield (path, axes), length, may_join, is_float


def _cover(module: Any, wanted: np.ndarray, index: Index, allowed: np.ndarray, may_shift: bool) -> list[Run]:
    """Runs of the allowed views whose fields are `wanted`, one after the other. Empty if there are none."""
    runs: list[Run] = []
    while len(wanted):
        longest, best = 0, None
        views = index.candidates(module, wanted, allowed, may_shift)
        for size, run in (one for view, fields in views for one in _runs(module, wanted, view, fields, may_shift)):
            if size > longest:
                longest, best = size, run
            if size == len(wanted):
                break
        if best is None or len(runs) == RUNS_MAX:
            return []
        runs.append(best)
        wanted = wanted[longest:]
    return runs


def _match(module: Any, rows: np.ndarray, fields: np.ndarray, may_shift: bool) -> np.ndarray:
    """Whether each row equals its field, or with `may_shift` differs from it by a constant."""
    if not may_shift:
        return (rows == fields).all(1)
    shifts = _wrapped(rows - fields, module)
    return (shifts == shifts[:, :1]).all(1)


def _runs(
    module: Any, wanted: np.ndarray, view: _View, fields: np.ndarray, may_shift: bool
) -> Iterator[tuple[int, Run]]:
    """The runs of one view with which `wanted` starts, each with its number of ids."""
    match = functools.partial(_match, module, may_shift=may_shift)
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
