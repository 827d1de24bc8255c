"""Small stand-ins for a script's values, which differ if the values have changed in place.

A stamp keeps no tensor or container alive, and making one runs none of the script's code. A quick stamp suits each
commit. A thorough one reads more of a large value, and waits for the device.
"""

from __future__ import annotations

import collections
import ctypes
import itertools
import zlib
from types import GeneratorType
from typing import Any

import numpy as np
import torch

from evershard._run.loaders.checksums import checksum
from evershard._run.loaders.generators import state_of
from evershard._run.values import variables
from evershard._run.values.kinds import PLAIN_TENSORS, SCALARS, Kind, Known
from evershard._torch.compat import memory, private, reductions

#: What reading an unusual object may raise. Other errors can be those of the script's signal handlers.
OF_READING = (ArithmeticError, AttributeError, LookupError, ReferenceError, RuntimeError, TypeError, ValueError)
#: Iterators whose position is a number, so that a restart can advance them.
COUNTED: tuple[type, ...] = (itertools.count, type(iter([])), type(iter(())), type(iter(range(0))))
_FLAT = SCALARS | {str}
_DEPTH_MAX = 5
#: For a quick stamp and a thorough one: the most numbers of one container, other items of it, and bytes of one array.
_NUMBERS_MAX = (256, 1 << 17)
_ITEMS_MAX = (8, 512)
_BYTES_MAX = (4096, 64 << 20)
_SPANS_MAX = 1 << 16
_SAMPLED_ELEMENTS = 1024


class Stamper:
    """Makes either quick or thorough stamps. Use it inside `variables.without_overrides`."""

    def __init__(self, known: Known, is_thorough: bool):
        self._known = known
        self._is_thorough = is_thorough
        self._numbers_max = _NUMBERS_MAX[is_thorough]
        self._items_max = _ITEMS_MAX[is_thorough]
        self._bytes_max = _BYTES_MAX[is_thorough]

    def stamp(self, value: object) -> object:
        try:
            return self._stamp(value, 0, self._items_max)
        except OF_READING:
            return id(value)

    def stamp_of_head(self, items: list[object], count: int) -> object:
        """Of the first `count` items."""
        try:
            return self._of_items(list.__getitem__(items, _spread(count, self._numbers_max)), 0, self._items_max)
        except OF_READING:
            return id(items)

    def _stamp(self, value: Any, depth: int, breadth: int) -> object:
        if type(value) in _FLAT:
            return value
        traits = self._known.traits_of(value)
        kind = traits.kind
        if kind is Kind.TENSOR:
            gradient = self._known.gradient_of(value)
            return self._of_tensor(value), None if gradient is None else self._of_tensor(gradient)
        if kind is Kind.REDUCED:
            return [self._stamp(part, _DEPTH_MAX - 1, _ITEMS_MAX[0]) for part in reductions.contents_of(value)]
        if kind is Kind.ARRAY:
            return self._of_array(value)
        if kind is Kind.SCALAR and variables.derives(traits.of, np.generic):
            return np.generic.tobytes(value)
        if depth > _DEPTH_MAX or (kind is not Kind.CONTAINER and self._known.is_settled(value)):
            return id(value)
        if kind is Kind.CONTAINER:
            return self._of_container(value, traits.container, depth, breadth)
        if kind is Kind.GENERATOR:
            return state_of(value)
        if kind is Kind.ITERATOR:
            return position_of(value, self._known)
        if kind is Kind.MODULE:
            attributes = traits.attributes.of(value)
            found = [attributes.get(name) for name in variables.MODULE_PARTS]
            parts = [part for some in found if type(some) is dict for part in some.values()]
            return id(value), self._of_items(parts, depth, breadth)
        if (kind is Kind.STATEFUL and depth < 2) or (kind is Kind.OBJECT and traits.is_own):
            return id(value), [self._stamp(part, depth + 1, breadth) for part in traits.attributes.of(value).values()]
        return id(value)

    def _of_container(self, value: Any, base: Any, depth: int, breadth: int) -> object:
        length = base.__len__(value)
        most = self._numbers_max
        if base is list or base is tuple:
            return length, self._of_items(base.__getitem__(value, _spread(length, most)), depth, breadth)
        if base is dict:
            base = collections.OrderedDict if type(value) is collections.OrderedDict else dict
            keys = _ends(base.keys(value), length, most)
            values = _ends(base.values(value), length, most)
            return length, self._of_items(keys, _DEPTH_MAX, 0), self._of_items(values, depth, breadth)
        if type(value) is collections.deque:
            return length, self._of_items(_ends(value, length, most), depth, breadth)
        return length, self._of_items(list(itertools.islice(base.__iter__(value), most)), depth, breadth)

    def _of_items(self, items: Any, depth: int, breadth: int) -> object:
        if _FLAT.issuperset(map(type, items)):
            return tuple(items) if len(items) <= _NUMBERS_MAX[0] else hash(tuple(items))
        if len(items) <= breadth:
            inner = max(breadth // 4, _ITEMS_MAX[0])
            return [self._stamp(item, depth + 1, inner) for item in items]
        some = [*items[:: len(items) // breadth + 1 if self._is_thorough else len(items)], items[-1]] if breadth else []
        # The ids of numbers say nothing, because Python reuses their memory at once.
        marks = hash(tuple([item if type(item) in _FLAT else id(item) for item in items]))
        return marks, [self._stamp(item, depth + 1, _ITEMS_MAX[0]) for item in some]

    def _of_tensor(self, tensor: torch.Tensor) -> object:
        """Its contents also show a change through ``.data``, which has no version."""
        if type(tensor) not in PLAIN_TENSORS:
            return id(tensor), variables.version_of(tensor)
        version = 0 if tensor.is_inference() else variables.version_of(tensor)
        if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized or tensor.is_meta:
            return id(tensor), version
        address = tensor.data_ptr()
        if address in self._known.memory:
            return address
        if tensor.is_cpu:
            storage = tensor.untyped_storage()
            start = self._start_of(storage)
            return start, tensor.storage_offset(), version, self._content_of(tensor, address, storage, start)
        if not (self._is_thorough and tensor.numel()):
            return address, version
        with private.no_dispatch():
            if not tensor.untyped_storage().nbytes():
                return address, version
            flat = tensor.detach().reshape(-1)
            some = flat[:: len(flat) // _SAMPLED_ELEMENTS | 1].resolve_conj().contiguous().cpu()
            return address, version, zlib.crc32(ctypes.string_at(some.data_ptr(), some.nbytes))

    def _start_of(self, storage: torch.UntypedStorage) -> int:
        """Its address, or its first one if it has moved to shared memory, as a dataset does for a loader's workers."""
        start: int = storage.data_ptr()
        starts = self._known.first_starts
        if self._known.is_searching and len(starts) < _SPANS_MAX:
            starts[id(storage), storage.nbytes()] = start
        return starts.get((id(storage), storage.nbytes()), start) if storage.is_shared() else start

    def _content_of(self, tensor: torch.Tensor, address: int, storage: torch.UntypedStorage, start: int) -> object:
        size = tensor.nbytes
        # Only memory that PyTorch has allocated is certain to exist. A view through NumPy hides that later.
        span = (start, storage.nbytes())
        is_allocated = span in self._known.allocated
        if not is_allocated and storage.resizable():
            is_allocated = True
            if (self._known.is_searching or span[1] > _BYTES_MAX[0]) and len(self._known.allocated) < _SPANS_MAX:
                self._known.allocated.add(span)
        if is_allocated and 0 < size <= span[1] and tensor.is_contiguous():
            return self._of_memory(address, size)
        if not self._is_thorough:
            return size
        item = tensor.element_size()
        strides = [stride * item for stride in tensor.stride()]
        return hash(memory.sample(address, tensor.shape, strides, item, _SAMPLED_ELEMENTS))

    def _of_array(self, array: Any) -> object:
        """A mapped file is not read, because that could wait for a disk."""
        if issubclass(type(array), np.memmap):
            return id(array)
        array = array if type(array) is np.ndarray else np.ndarray.view(array, np.ndarray)
        if array.dtype.hasobject:
            items = array.flat[_spread(array.size, self._numbers_max)].tolist()
            return array.shape, self._of_items(items, _DEPTH_MAX - 1, self._items_max)
        root = array
        while type(root.base) is np.ndarray:
            root = root.base
        if root.base is None and array.nbytes <= _BYTES_MAX[0]:
            return array.shape, array.tobytes()
        # For a result of ``broadcast_arrays``, ``flags.writeable`` would give a warning.
        address, is_read_only = array.__array_interface__["data"]
        if root.base is None and array.flags.forc:
            return array.shape, self._of_memory(address, array.nbytes)
        is_fixed = is_read_only or issubclass(type(array.base), np.memmap)
        if is_fixed or not (self._is_thorough or array.nbytes <= _BYTES_MAX[0]):
            return address, array.shape
        return array.shape, hash(memory.sample(address, array.shape, array.strides, array.itemsize, _SAMPLED_ELEMENTS))

    def _of_memory(self, address: int, size: int) -> object:
        if size <= _BYTES_MAX[0]:
            return hash(ctypes.string_at(address, size))
        if size <= self._bytes_max:
            return zlib.crc32(ctypes.cast(address, ctypes.POINTER(ctypes.c_char * size)).contents)
        if not self._is_thorough:
            return hash(ctypes.string_at(address, 1024))
        starts = range(address, address + size - 255, (size - 256) // (_SAMPLED_ELEMENTS - 1))
        return hash(b"".join([ctypes.string_at(start, 256) for start in starts]))


def count_of(iterator: Any) -> int | None:
    """For one of the `COUNTED`: a number that each item raises by 1."""
    if type(iterator) is itertools.count:
        text = repr(iterator).removeprefix("count(").removesuffix(")")
        return int(text) if text.lstrip("-").isdigit() else None
    return -int(iterator.__length_hint__()) if type(iterator) in COUNTED else None


def position_of(iterator: Any, known: Known, depth: int = 0) -> int | None:
    """A checksum of its position, as far as that shows, which is equal in each start. None if it does not matter."""
    if (count := count_of(iterator)) is not None:
        return count
    traits = known.traits_of(iterator)
    parts: list[Any]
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


def _spread(length: int, most: int) -> slice:
    """Includes the last item."""
    if length <= most:
        return slice(0, length)
    stride = length // (most if most > _NUMBERS_MAX[0] else 32) + 1
    return slice((length - 1) % stride, length, stride)


def _ends(view: Any, length: int, most: int) -> list[object]:
    if length <= most:
        return list(view)
    count = most // 2 if most > _NUMBERS_MAX[0] else 16
    return [*itertools.islice(view, count), *itertools.islice(reversed(view), count)]
