"""Encodes a ``state_dict()`` as JSON and the raw bytes of its tensors. Decoding runs no code."""

from __future__ import annotations

import collections
import functools
import itertools
import json
import math
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from evershard._local_state import devices
from evershard._local_state.layout import Layout, Rendered, Run, belongs_to_run, flatten
from evershard._torch.compat import local_state
from evershard._torch.compat.private import is_dtensor

_SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size)}
_MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, collections.OrderedDict, collections.Counter)}
_SEQUENCE_KINDS = set(_SEQUENCES.values())
_PLAIN, _DICT, _TEXT = {type(None), bool, int, float, str}, {dict}, {str}
_BYTE = np.dtype(np.uint8)
#: Stands for rendered text while the rest is dumped. No string of a state equals it.
_MARK = secrets.token_hex(16)


class Reference(NamedTuple):
    """Stands for a frozen tensor whose bytes are rows of the job's state table."""

    dtype: str
    shape: Sequence[int]
    device_type: str
    checksum: str
    first_id: int

    @classmethod
    def of(cls, tensor: torch.Tensor, checksum: str, first_id: int) -> Reference:
        return cls(str(tensor.dtype), tuple(tensor.shape), tensor.device.type, checksum, first_id)

    def encoded_at(self, offset: int) -> list[object]:
        """The encoded tensor whose bytes are at this offset of the first section."""
        return ["tensor", self.dtype, self.shape, 0, offset, self.device_type]

    @property
    def size(self) -> int:
        return math.prod(self.shape) * torch.empty(0, dtype=dtype_of(self.dtype), device="cpu").element_size()


#: Returns the tensor of a reference.
Fetch = Callable[[Reference], torch.Tensor]


class Section:
    """Arrays that are stored one after another."""

    def __init__(self) -> None:
        self.parts: list[np.ndarray | torch.Tensor] = []
        #: In the second section: each part's encoded value, with its offset. An array names only the first section.
        self.values: list[list[Any]] = []
        #: The bytes of each part, if an earlier tick has found them.
        self.views: list[np.ndarray | None] = []
        self.size = 0

    def add(self, part: np.ndarray | torch.Tensor, size: int, value: list[Any]) -> list[Any]:
        """Writes the part's offset into `value`, and returns that."""
        value[4 if value[0] == "tensor" else 3] = self.size
        self.parts.append(part)
        self.values.append(value)
        self.views.append(None)
        self.size += size
        return value

    def buffers(self) -> list[np.ndarray]:
        """The parts' bytes. Those in CPU memory are not copied."""
        return [_bytes_of(part) if view is None else view for part, view in zip(self.parts, self.views)]


class Encoder:
    """Turns values into JSON values. Tensors that `is_common` accepts go to the first section, others to the second.

    Without `is_common`, all go to the first.
    With the `layout` of an `earlier` encoder, even an empty one, the result has `Rendered` parts and needs `dumps`.
    """

    def __init__(self, is_common: Callable[[torch.Tensor], bool] | None, earlier: Layout | None = None):
        self.sections = (Section(), Section())
        self.layout: Layout = {}
        self._is_common, self._earlier = is_common, earlier

    def encode(self, value: Any) -> Any:
        kind = type(value)
        if kind in _PLAIN:
            return value
        if kind in _SEQUENCE_KINDS:
            is_plain = not value or _PLAIN.issuperset(map(type, value))
            return [kind.__name__, list(value) if is_plain else self._entries(None, list(value))]
        if isinstance(value, dict):
            if kind is dict and not value:
                return value
            kinds = {*map(type, value.values())}
            if kind is dict and kinds <= _PLAIN and _TEXT.issuperset(map(type, value)):
                return value
            name = kind.__name__ if kind in _MAPPINGS.values() else "dict"
            is_plain = kinds <= _DICT and _has_plain_dicts(value)
            items = [*value.items()] if is_plain else self._entries([*value], [*value.values()])
            return [name, items, None if kind is dict else self.encode(getattr(value, local_state.METADATA, None))]
        if isinstance(value, torch.Tensor):
            return self._tensor(value)
        if kind is Reference:
            return ["frozen", *value]
        if kind is collections.deque:
            return ["deque", [self.encode(one) for one in value], value.maxlen]
        if kind is bytes:
            array = np.frombuffer(value, _BYTE)
            return ["bytes", self.sections[1].add(array, len(value), ["array", _BYTE.str, array.shape, 0])]
        if isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biufcSUMm":
            array = np.asarray(value)
            name = "array" if isinstance(value, np.ndarray) else "scalar"
            return self.sections[1].add(array, array.nbytes, [name, array.dtype.str, array.shape, 0])
        if isinstance(value, (torch.dtype, torch.device)):
            return [kind.__name__, str(value)]
        raise TypeError(
            f"a {kind.__name__} cannot be saved: state_dict() must return tensors, arrays, numbers and strings, "
            "in dicts, lists and tuples"
        )

    def make_common(self, digests: dict[int, bytes]) -> None:
        """Moves the parts at these positions of the second section to the first, and updates the encoded values.

        Their order is that of their digests, so ranks that move the same contents get the same first section.
        """
        (common, old), rest = self.sections, Section()
        buffers, first = old.buffers(), {}
        for at in sorted(digests, key=digests.__getitem__):
            if digests[at] not in first:
                first[digests[at]] = common.size
                common.add(buffers[at], len(buffers[at]), old.values[at])
            offset = first[digests[at]]
            old.values[at][3:5] = (0, offset) if old.values[at][0] == "tensor" else (offset, 0)
        for at, buffer in enumerate(buffers):
            if at not in digests:
                rest.add(buffer, len(buffer), old.values[at])
        self.sections = (common, rest)

    def _entries(self, keys: list[Any] | None, values: list[Any]) -> list[Any]:
        """The items of a dict, or without keys those of a list."""
        if self._earlier is None or not any(map(belongs_to_run, values)):
            return self._each(keys, values)
        entries, start = [], 0
        for is_run, flags in itertools.groupby(map(belongs_to_run, values)):
            part = slice(start, start := start + len(list(flags)))
            entries += (self._run if is_run else self._each)(keys and keys[part], values[part])
        return entries

    def _each(self, keys: list[Any] | None, values: list[Any]) -> list[Any]:
        if keys is None:
            return [self.encode(one) for one in values]
        # Schedulers of older PyTorch list their methods, which the loading object has already.
        return [
            (key if type(key) in _PLAIN else self.encode(key), one if type(one) in _PLAIN else self.encode(one))
            for key, one in zip(keys, values)
            if not (callable(one) and hasattr(one, "__name__"))
        ]

    def _run(self, keys: list[Any] | None, values: list[Any]) -> list[Any]:
        """Only the first section's offsets are final, so only its runs are remembered."""
        common, earlier, flat = self.sections[0], self._earlier, flatten(keys, values)
        if earlier is None or flat is None or (self._is_common and not all(map(self._is_common, flat[0]))):
            return self._each(keys, values)
        (tensors, signature), offset, first = flat, common.size, len(common.parts)
        run = earlier.get(offset)
        if run is not None and run.signature == signature:
            common.parts += tensors
            common.views += run.views
            common.size += run.size
        else:
            self._earlier = None
            try:
                text = Rendered(dumps(self._each(keys, values))[1:-1])
            finally:
                self._earlier = earlier
            views = common.views[first:] = [_bytes_of(one) if _is_viewable(one) else None for one in tensors]
            run = Run(signature, text, views, common.size - offset)
        self.layout[offset] = run
        return [run.text]

    def _tensor(self, tensor: torch.Tensor) -> list[Any]:
        if type(tensor) is not torch.Tensor and is_dtensor(tensor):
            whole: Any = tensor.detach()
            return ["dtensor", self._tensor(whole.to_local()), _layout_of(whole), tuple(whole.shape), whole.stride()]
        if torch.nn.parameter.is_lazy(tensor):
            return ["lazy"]
        if tensor.layout == torch.sparse_coo:
            parts = local_state.sparse_parts(tensor)
            return ["sparse", *map(self._tensor, parts), tuple(tensor.shape), tensor.is_coalesced()]
        if (
            tensor.layout != torch.strided
            or tensor.is_quantized
            or type(tensor) not in (torch.Tensor, torch.nn.Parameter)
        ):
            raise TypeError(f"a {type(tensor).__name__} of {tensor.dtype} and {tensor.layout} cannot be saved")
        section = 0 if self._is_common is None or self._is_common(tensor) else 1
        value = ["tensor", str(tensor.dtype), tuple(tensor.shape), section, 0, tensor.device.type]
        return self.sections[section].add(tensor, tensor.numel() * tensor.element_size(), value)


def dumps(encoded: Any) -> str:
    """The JSON of an encoded value."""
    rendered: list[str] = []

    def mark(part: Rendered) -> str:
        rendered.append(part.text)
        return _MARK

    pieces = json.dumps(encoded, separators=(",", ":"), default=mark, check_circular=False).split(f'"{_MARK}"')
    return "".join(itertools.chain(*zip(pieces, rendered), pieces[len(rendered) :]))


def _has_plain_dicts(mapping: dict[Any, Any]) -> bool:
    """For a mapping of dicts: whether its items are their own encoding, as those of a module's metadata are."""
    flat, values = itertools.chain.from_iterable, mapping.values()
    are_plain = _PLAIN.issuperset(map(type, itertools.chain(mapping, flat(map(dict.values, values)))))
    return are_plain and _TEXT.issuperset(map(type, flat(values)))


def decode(
    encoded: Any,
    sections: Sequence[memoryview],
    layouts: Mapping[str, Any] | None = None,
    place: Callable[[torch.Tensor, str, bool], torch.Tensor] = devices.restored,
    may_wait: bool = True,
    fetch: Fetch | None = None,
) -> Any:
    """The inverse of `Encoder.encode`. The result shares no memory with the sections.

    `place` gets each tensor on the host with its device's type. It must move it at once unless `may_wait`.
    """
    if not isinstance(encoded, list):
        return encoded  # A plain value, or a dict of them.
    kind, *fields = encoded
    may_wait = kind != "sparse" and may_wait
    inner = functools.partial(decode, sections=sections, layouts=layouts, place=place, may_wait=may_wait, fetch=fetch)
    if kind in _MAPPINGS:
        mapping = _MAPPINGS[kind]({inner(key): inner(one) for key, one in fields[0]})
        if fields[1] is not None and kind != "dict":
            setattr(mapping, local_state.METADATA, inner(fields[1]))
        return mapping
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](inner(one) for one in fields[0])
    if kind == "deque":
        return collections.deque((inner(one) for one in fields[0]), fields[1])
    if kind == "bytes":
        return inner(fields[0]).tobytes()
    if kind in ("array", "scalar"):
        dtype, shape, offset = fields[:3]
        section = fields[3] if len(fields) > 3 else 1
        array = np.frombuffer(sections[section], dtype, int(np.prod(shape)), offset).reshape(shape).copy()
        return array if kind == "array" else array[()]
    if kind == "tensor":
        dtype, shape, section, offset, device = fields
        tensor = torch.empty(shape, dtype=dtype_of(dtype), device="cpu")
        target = _bytes_of(tensor)
        target[:] = np.frombuffer(sections[section], np.uint8, len(target), offset)
        return place(tensor, device, may_wait)
    if kind == "frozen" and fetch is not None:
        reference = Reference(*fields)
        return place(fetch(reference), reference.device_type, may_wait)
    if kind == "dtensor":
        local, layout, shape, stride = fields
        if not layouts or layout not in layouts:
            raise ValueError(
                f"the saved state has a DTensor that is laid out as {layout}, unlike all parameters now: resume with "
                "the same number of ranks and the same sharding"
            )
        build, mesh, placements = layouts[layout]
        shard = inner(local, place=on_host)
        # The constructor would move a shard with values to the device.
        form = build(shard.to("meta"), mesh, placements, run_check=False, shape=torch.Size(shape), stride=tuple(stride))
        return place(local_state.with_shard(form, shard), local[-1], may_wait)
    if kind == "lazy":
        return torch.nn.UninitializedParameter()
    if kind == "sparse":
        tensor = torch.sparse_coo_tensor(*(inner(one) for one in fields[:2]), fields[2], check_invariants=True)
        return tensor.coalesce() if fields[3] else tensor
    if kind in ("dtype", "device"):
        return dtype_of(fields[0]) if kind == "dtype" else torch.device(fields[0])
    raise ValueError(f"the saved state has a value of the unknown kind {kind!r}: upgrade the evershard package")


def on_host(tensor: torch.Tensor, device_type: str, may_wait: bool) -> torch.Tensor:
    """For `decode`: leaves each tensor on the host."""
    return tensor


def layouts_of(tensors: Iterable[Any]) -> dict[str, Any]:
    """What `decode` needs to rebuild a DTensor that is laid out like one of these."""
    found = (one for one in tensors if is_dtensor(one))
    return {_layout_of(one): (type(one).from_local, one.device_mesh, one.placements) for one in found}


def _layout_of(tensor: Any) -> str:
    return f"{', '.join(map(repr, tensor.placements))} over the ranks {tensor.device_mesh.mesh.tolist()}"


def dtype_of(name: str) -> torch.dtype:
    dtype = getattr(torch, name.removeprefix("torch."), None)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"the saved state has the dtype {name!r}, which this PyTorch lacks")
    return dtype


def _is_viewable(tensor: torch.Tensor) -> bool:
    return tensor.is_cpu and tensor.is_contiguous() and not (tensor.is_complex() or tensor.is_neg())


def _bytes_of(part: np.ndarray | torch.Tensor) -> np.ndarray:
    if isinstance(part, np.ndarray):
        if part.dtype == _BYTE and part.strides == (1,):
            return part
        return np.ascontiguousarray(part).reshape(-1).view(np.uint8)
    if not part.numel():
        return np.empty(0, np.uint8)
    flat = part.detach().cpu().resolve_conj().contiguous().view(-1)
    # A tensor of one element counts as contiguous with any stride.
    return flat.as_strided(flat.shape, (1,)).view(torch.uint8).numpy()
