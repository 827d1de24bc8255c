"""Stand-ins for a script's values, which differ if any part of a value has changed. They are never stored.

The standard pickler walks the built-in containers, because it is ten times as fast as Python code, and its bytes are
hashed. Nothing loads them. It gets a stand-in for any other object, so a stamp runs none of the script's code.
"""

from __future__ import annotations

import collections
import ctypes
import dataclasses
import itertools
import pickle
import weakref
import zlib
from collections.abc import Collection, Sequence
from types import GeneratorType, SimpleNamespace

import numpy as np
import torch

from evershard._local_state import pages
from evershard._local_state.digests import digest_of
from evershard._local_state.frozen import checksums
from evershard._local_state.written import Allocation
from evershard._run.loaders.checksums import checksum
from evershard._run.loaders.generators import state_of
from evershard._run.values.kinds import PLAIN_TENSORS, SCALARS, Kind, Known
from evershard._torch.compat import iterators, memory, private, reductions, variables

#: What reading an unusual object may raise. Other errors can be those of the script's signal handlers.
OF_READING = (ArithmeticError, AttributeError, LookupError, ReferenceError, RuntimeError, TypeError, ValueError)
#: So many numbers fill a row of the state table.
PIECE_ITEMS = 1500
_DEPTH_MAX = 5
#: About the nanoseconds for an object, a number or text in a piece, a pickled byte, and a wait for a device.
_OBJECT_COST, _ITEM_COST, _PICKLED_COST, _DEVICE_COST = 10_000, 30, 20, 1_000_000
_SMALL_BYTES = 4096
_visits = itertools.count()


@dataclasses.dataclass(eq=False)
class _Piece:
    """Items that cannot change. While it holds them, no other item can have one of their addresses."""

    items: tuple[object, ...]


_pieces: weakref.WeakValueDictionary[bytes, _Piece] = weakref.WeakValueDictionary()


@dataclasses.dataclass(frozen=True)
class Stamp:
    digest: bytes
    #: The objects whose ids the digest has, as far as they are small. It keeps no tensor or container alive.
    held: list[object] = dataclasses.field(compare=False)
    #: About the nanoseconds that its objects have taken, and the memory of its tensors and arrays.
    item_cost: int = dataclasses.field(compare=False)
    byte_cost: int = dataclasses.field(compare=False)


class Stamper:
    """Serves one pass over the values."""

    def __init__(self, known: Known):
        self._known = known
        self.visit = next(_visits)

    def stamp(self, value: object) -> Stamp:
        with variables.without_overrides():
            return _Walk(self._known, self.visit).stamp(value)

    def key_of(self, items: tuple[object, ...]) -> object:
        """Equal only for the same objects with the same contents."""
        return _piece_of(items, self._known) or (self.stamp(items), memory.addresses_in(items))


class _Walk(pickle.Pickler):
    """Makes one stamp."""

    def __init__(self, known: Known, visit: int):
        self._chunks: list[bytes] = []
        super().__init__(SimpleNamespace(write=self._chunks.append), pickle.HIGHEST_PROTOCOL)
        self._known = known
        self._visit = visit
        self._held: list[object] = []
        self._on_devices: list[torch.Tensor] = []
        self._item_cost = self._byte_cost = 0

    def stamp(self, value: object) -> Stamp:
        try:
            self.dump(self._contents_of(value))
            if self._on_devices:
                self._byte_cost += _DEVICE_COST
                with private.no_dispatch():
                    self._chunks.append("".join(checksums.checksums_of(self._on_devices)).encode())
        except OF_READING:
            self._chunks[:] = [b"%d" % id(value)]
        item_cost = self._item_cost + _PICKLED_COST * sum(map(len, self._chunks))
        return Stamp(digest_of(self._chunks), self._held, item_cost, self._byte_cost)

    def reducer_override(self, value: object) -> tuple[type, tuple[()], list[object]]:
        """The contents are the state of a tuple. That follows the memo's entry, so cycles end."""
        return NotImplemented if value is tuple else (tuple, (), [self._contents_of(value)])

    def _contents_of(self, value: object) -> object:
        traits = self._known.traits_of(value)
        kind = traits.kind
        self._item_cost += _OBJECT_COST
        if kind is Kind.CONTAINER:
            return [self._split(items) for items in items_of(value, traits.container)]
        if kind is Kind.TENSOR and isinstance(value, torch.Tensor):
            gradient = self._known.gradient_of(value)
            return id(value), self._of_tensor(value), None if gradient is None else self._of_tensor(gradient)
        if kind is Kind.ARRAY and isinstance(value, np.ndarray):
            return self._of_array(np.ndarray.view(value, np.ndarray)) if traits.of is not np.memmap else id(value)
        if kind is Kind.REDUCED:
            return reductions.contents_of(value)
        if kind is Kind.SCALAR or kind is Kind.TEXT:
            self._held.append(value)
        elif self._known.is_settled(value):
            pass
        elif kind is Kind.GENERATOR:
            return state_of(value)
        elif kind is Kind.ITERATOR:
            return position_of(value, self._known), iterators.count_of(value)
        elif kind is Kind.MODULE or kind is Kind.STATEFUL or (kind is Kind.OBJECT and traits.is_own):
            names = traits.attributes.of(value)
            # A module also has a dozen dicts of hooks.
            hooks = variables.MODULE_ATTRIBUTES.difference(variables.MODULE_PARTS) if kind is Kind.MODULE else ()
            return id(value), {name: part for name, part in names.items() if name not in hooks}
        return id(value)

    def _split(self, items: Collection[object]) -> list[object]:
        """A long run of numbers or texts is compared by their addresses."""
        if len(items) < PIECE_ITEMS:
            return list(items)
        self._item_cost += _ITEM_COST * len(items)
        # Another thread may change the container. Only a new piece is sliced, because that touches each item.
        copy = items if type(items) is list else tuple(items)
        addresses = memory.addresses_in_list(copy) if isinstance(copy, list) else memory.addresses_in(copy)
        found: list[object] = []
        for start in range(0, len(addresses) // 8, PIECE_ITEMS):
            end = start + PIECE_ITEMS
            piece = _pieces.get(addresses[8 * start : 8 * end]) or _piece_of(tuple(copy[start:end]), self._known)
            self._held.append(piece)
            found.append(tuple(copy[start:end]) if piece is None else id(piece))
        return found

    def _of_tensor(self, tensor: torch.Tensor) -> object:
        """Only its contents show a change through ``.data`` or NumPy."""
        is_dense = type(tensor) in PLAIN_TENSORS and tensor.layout == torch.strided
        if not is_dense or tensor.is_nested or tensor.is_quantized or tensor.is_meta:
            return variables.version_of(tensor)
        address = tensor.data_ptr()
        storage = tensor.untyped_storage()
        if address in self._known.memory or not (tensor.numel() and storage.nbytes()):
            return address, tuple(tensor.shape)
        form = (tuple(tensor.shape), tensor.stride(), tensor.element_size())
        if (size := tensor.nbytes) < _SMALL_BYTES and tensor.is_cpu and tensor.is_contiguous() and storage.resizable():
            return form, hash(ctypes.string_at(address, min(size, storage.nbytes())))
        if not tensor.is_cpu:
            self._on_devices += [tensor] if checksums.is_supported(tensor) else []
            self._byte_cost += tensor.nbytes // 4
            return form, variables.version_of(tensor)
        addresses = range(storage.data_ptr(), storage.data_ptr() + storage.nbytes())
        whole = Allocation(addresses, storage.resizable(), pages.may_guard(tensor), storage.is_shared())
        view = memory.span_of(address, form[0], [stride * form[2] for stride in form[1]], form[2])
        digest = self._digest(whole, range(view.start, min(view.stop, addresses.stop)))
        return form, digest or variables.version_of(tensor)

    def _of_array(self, array: np.ndarray) -> object:
        if array.dtype.hasobject:
            return array.shape, self._split(array.ravel().tolist())
        root = array
        while issubclass(type(root.base), np.ndarray) and isinstance(root.base, np.ndarray):
            root = root.base
        whole, view = (memory.span_of_array(np.ndarray.view(one, np.ndarray)) for one in (root, array))
        return array.shape, array.strides, self._digest(Allocation(whole, root.base is None), view)

    def _digest(self, whole: Allocation, view: range) -> object:
        digest, size = self._known.digests.of(whole, view, self._visit)
        # Memory that is not certain passes through a pipe.
        self._byte_cost += size // 2 if whole.is_certain else size
        # The kernel scans a guard's page table.
        self._byte_cost += len(view) // 4096
        return digest


def items_of(container: object, base: type) -> Sequence[Collection[object]]:
    """Its items, or its keys and its values, without a call of a subclass's method."""
    if base is not dict or not isinstance(container, dict):
        return [container if type(container) is list else list(vars(base)["__iter__"](container))]
    if type(container) is collections.OrderedDict:
        return container.keys(), container.values()
    return dict.keys(container), dict.values(container)


def _piece_of(items: tuple[object, ...], known: Known) -> _Piece | None:
    """None if an item can change."""
    addresses = memory.addresses_in(items)
    if (piece := _pieces.get(addresses)) is not None:
        return piece
    level: Sequence[object] = items
    while level:
        classes = [known.traits_of_class(kind) for kind in set(map(type, level))]
        if any(one.kind not in (Kind.SCALAR, Kind.TEXT) and one.container is not tuple for one in classes):
            return None
        tuples = {one.of for one in classes if one.container is tuple}
        inner = itertools.compress(level, map(tuples.__contains__, map(type, level))) if tuples else ()
        level = list(itertools.chain.from_iterable(map(vars(tuple)["__iter__"], inner)))
    piece = _pieces[addresses] = _Piece(items)
    return piece


def position_of(iterator: object, known: Known, depth: int = 0) -> int | None:
    """A checksum of its position, as far as that shows, which is equal in each start. None if it does not matter."""
    if type(iterator) is not itertools.cycle and (count := iterators.count_of(iterator)) is not None:
        return count
    traits = known.traits_of(iterator)
    parts: list[object]
    if type(iterator) is GeneratorType:
        if (own := variables.position_of(iterator)) is None:
            return None
        parts = list(own.values())
    elif traits.attributes.exist:
        parts = list(traits.attributes.of(iterator).values())
    else:
        parts = variables.parts_of_iterator(iterator)
    marks: list[object] = []
    for part in parts:
        kind = known.traits_of(part).kind
        if kind is Kind.ITERATOR and depth < _DEPTH_MAX:
            marks.append(position_of(part, known, depth + 1))
        elif type(part) in SCALARS or (type(iterator) is GeneratorType and part is parts[0]):
            marks.append(part)
        elif type(part) is list:
            marks.append(len(part))
        elif isinstance(part, torch.Tensor) and type(part) is torch.Tensor and part.untyped_storage().resizable():
            marks.append(checksum(part[:8].clone() if part.dim() and part.is_cpu else 0, reads_device=False))
    return zlib.crc32(repr(marks).encode())
