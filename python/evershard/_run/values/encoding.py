"""Turns a script's value into a *record*: a tree of JSON, with the bytes and the large tensors that it refers to.

The trees are a stored format. A number, a bool and None stand for themselves. Anything else is a list that begins with
its kind, as decoding.py lists them. What cannot be stored is a *gap*: a restart must make it again by itself.
"""

from __future__ import annotations

import array
import collections
import contextlib
import ctypes
import dataclasses
import enum
import json
import pathlib
from collections.abc import Callable, Iterator, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.lib.recfunctions import flatten_descr
from torch import nn

from evershard._local_state.digests import digest_of
from evershard._local_state.snapshot import pack, unpack
from evershard._local_state.table import Stored
from evershard._run.loaders.generators import state_of
from evershard._run.values import aliases, sealing, stamps
from evershard._run.values.blobs import Blobs, Block
from evershard._run.values.kinds import GENERATORS, PLAIN_TENSORS, SCALARS, Kind, Known, Traits
from evershard._torch.compat import iterators, local_state, reductions, sets, variables
from evershard._torch.layers import find_members, only_local
from evershard._torch.optim import own_state

#: What a tensor, container or object adds to a record's weight besides its bytes, for the time that it takes.
OBJECT_WEIGHT = 4096
WEIGHT_MAX = 1 << 30
#: The items in a block of a container that has no numbers or texts, and the bytes in one of an array.
_BLOCK_ITEMS, _BLOCK_BYTES = 64, 96 << 10
#: A larger tensor is not copied until the commit copies the whole state.
_COPIED_BYTES_MAX = 4096
_DEPTH_MAX = 32
_FLAT = SCALARS | {str}
_NUMBERS = "biufcMm"
#: From this length, a list of numbers is stored as bytes.
_PACKED_MIN = 4
MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, collections.OrderedDict, collections.Counter)}
FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (int, float, list, dict, set)}
SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size)}
SECRET = "its text could be a secret, which only cluster version 16 can encrypt"
dumps: Callable[[object], str] = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode


class TooLarge(Exception):
    """The value's weight exceeds the encoder's limit."""


class Record(NamedTuple):
    tree: str
    data: bytes = b""
    parts: Sequence[Any] = ()
    #: About its bytes.
    weight: int = 0
    #: Why each gap is one.
    gaps: Sequence[str] = ()
    #: The classes of the objects that a restart can fill, but cannot create.
    needs: Sequence[str] = ()
    has_tensors: bool = False
    objects: aliases.Objects = MappingProxyType({})
    numbered: int = 0
    #: Its containers, whose ids no stamp confirms.
    held: Sequence[object] = ()
    blobs: frozenset[Stored] = frozenset()

    def packed(self) -> bytes:
        return pack((self.tree, self.data, list(self.parts)))

    @classmethod
    def unpacked(cls, data: bytes) -> Record:
        return cls(*unpack(data))


class Context(NamedTuple):
    """What encoding and decoding need of the script."""

    known: Known
    sealer: sealing.Sealer
    blobs: Blobs
    model: nn.Module
    #: Whether ``harmless=`` covers this name.
    is_harmless: Callable[[str], bool]


@dataclasses.dataclass
class Blocks:
    """Those of one value, by their contents. `Blobs.place` explains the last two fields."""

    stamper: stamps.Stamper
    earlier: dict[object, Block]
    #: False for a container of large tensors, which a piece would copy.
    has_pieces: bool
    is_chance: bool
    at_once: bool
    found: dict[object, Block] = dataclasses.field(default_factory=dict)

    def of(self, key: object) -> Block:
        return self.found.setdefault(key, self.earlier.get(key) or Block())


class Encoder:
    """Makes one record, of a value that the script calls `name`. It raises `TooLarge` beyond the weight `limit`.

    If a restart `must_create` the value, a module is stored with all of its attributes, and not only its state.
    """

    def __init__(
        self, context: Context, name: str, limit: int, must_create: bool = False, blocks: Blocks | None = None
    ):
        self._blocks = blocks
        self._must_create = must_create
        self._context = context
        self._known = context.known
        self._name = name
        self._limit = limit
        self._data = bytearray()
        self._parts: list[Any] = []
        self._weight = 0
        self._gaps: list[str] = []
        self._needs: list[str] = []
        self._has_tensors = False
        self._open: list[int] = []
        #: Inside a ``state_dict()``, whose keys are names.
        self._is_state = False
        #: Inside a library's reduction, which is stored whole or not at all.
        self._is_reduced = False
        #: Inside the keys of a dict, and inside a library's column of data.
        self._is_key = self._is_data = False
        self._objects: dict[int, int] = {}
        self._numbered = 0
        self._held: list[object] = []
        self._blobs: set[Stored] = set()
        self._kept_parts: dict[int, str] | None = None

    def record(self, tree: object) -> Record:
        facts = (self._gaps, self._needs, self._has_tensors, self._objects, self._numbered, self._held)
        weight = self._weight + len(self._data)
        return Record(dumps(tree), bytes(self._data), self._parts, weight, *facts, frozenset(self._blobs))

    def include(self, inner: Record) -> None:
        """Precedes the items that follow those of another record."""
        self._objects.update({self._numbered + number: identity for number, identity in inner.objects.items()})
        self._numbered += inner.numbered
        self._gaps += inner.gaps
        self._needs += inner.needs
        self._has_tensors |= inner.has_tensors

    def add_bytes(self, data: bytes) -> list[int]:
        self._data += data
        return [len(self._data) - len(data), len(self._data)]

    def encode(self, value: Any, is_owner: bool = False) -> Any:
        """The owner of an object that existed at the first loop stores its contents, and any other slot its label."""
        if type(value) in SCALARS:
            return value
        tree = self._encode(value, is_owner)
        if tree[0] in aliases.NUMBERED:
            kind = self._known.traits_of(value).kind
            if not (self._is_state or self._is_reduced or kind is Kind.SCALAR):
                self._objects[self._numbered] = id(value)
                self._held += [value] * (kind is Kind.CONTAINER)
            self._numbered += 1
        return tree

    def _encode(self, value: Any, is_owner: bool) -> Any:
        traits = self._known.traits_of(value)
        if self._is_reduced and isinstance(value, type):
            return ["class", reductions.name_of(value)]
        if self._is_reduced and traits.of is bytearray:
            return ["bytes", self.add_bytes(value)]
        if self._is_reduced and traits.kind is not Kind.SCALAR and reductions.is_part(traits.of):
            return self._reduced(value, traits)
        if traits.kind is Kind.TEXT:
            return self._text(value)
        if traits.kind is Kind.SCALAR:
            return self._scalar(value, traits)
        if not is_owner and (label := self._known.label_of(value) or self._kept_part(value, traits)) is not None:
            return ["known", label]
        self._count(OBJECT_WEIGHT)
        if traits.kind is Kind.TENSOR:
            tree = self._tensor(value)
            gradient = self._known.gradient_of(value) if tree[0] == "tensor" else None
            return tree if gradient is None else [*tree, self.encode(gradient, is_owner=True)]
        if id(value) in self._open or len(self._open) > _DEPTH_MAX:
            return self._gap(traits, "it contains itself")
        self._open.append(id(value))
        try:
            return self._composite(value, traits)
        finally:
            self._open.pop()

    def _composite(self, value: Any, traits: Traits) -> Any:
        kind = traits.kind
        if kind is Kind.CONTAINER:
            return self._mapping(value, traits) if traits.container is dict else self._sequence(value, traits)
        if kind is Kind.ARRAY and type(value) is np.ndarray and value.dtype.kind in _NUMBERS:
            self._count(value.nbytes)
            self._has_tensors = True
            is_small = value.nbytes <= _COPIED_BYTES_MAX
            at = self.add_bytes(value.tobytes()) if is_small else self._bulk(value)
            return ["array", value.dtype.str, value.shape, at]
        if kind is Kind.ARRAY and type(value) is np.ndarray:
            return self._records(value)
        if kind is Kind.REDUCED:
            return self._reduced(value, traits)
        if kind is Kind.GENERATOR:
            base = next(at for at, base in enumerate(GENERATORS) if variables.derives(traits.of, base))
            device = value.device.type if isinstance(value, torch.Generator) else "cpu"
            return ["random", base, device, self.add_bytes(pack(state_of(value)))]
        if kind is Kind.STATEFUL or (kind is Kind.MODULE and not find_members(value)):
            return self._state(value, traits)
        if kind is Kind.OBJECT and traits.is_own and traits.attributes.exist:
            return self._object(value, traits)
        if kind is Kind.ITERATOR:
            if (count := iterators.count_of(value)) is not None:
                self._needs.append("iterator")
                return ["counted", count]
            self._gaps.append("it is an iterator")
            return ["iterator", stamps.position_of(value, self._known)]
        return self._gap(traits)

    def _count(self, weight: int) -> None:
        self._weight += weight
        if self._weight > self._limit:
            raise TooLarge

    def _gap(self, traits: Traits, reason: str = "") -> list[object]:
        reason = reason or f"a {traits.name.rpartition(':')[2]} cannot be stored"
        if self._is_reduced:
            raise reductions.Unsupported(reason)
        self._gaps.append(reason)
        return ["other", traits.name]

    def _part(self, part: object) -> int:
        self._parts.append(part)
        return len(self._parts) - 1

    def _bulk(self, part: np.ndarray | torch.Tensor) -> object:
        """An array or a tensor's bytes. Those that change as a whole are not worth a digest in each step."""
        blocks = self._blocks
        if blocks is None or part.nbytes < 2 * _BLOCK_BYTES:
            return self._part(part)
        if not (blocks.is_chance or blocks.at_once or any(one.stored for one in blocks.earlier.values())):
            blocks.found.update(blocks.earlier)
            return self._part(part)
        data = np.ascontiguousarray(part).reshape(-1).view(np.uint8)
        views = (data[start : start + _BLOCK_BYTES] for start in range(0, len(data), _BLOCK_BYTES))
        return {"blocks": [self._placed(blocks, blocks.of(digest_of([view])), view) for view in views]}

    def _pieces(self, blocks: Blocks, items: list[object], length: int) -> Iterator[object]:
        """Only those that differ from all earlier ones are encoded."""
        for end in range(length, len(items) + 1, length):
            some = tuple(items[end - length : end])
            block = blocks.of((blocks.stamper.key_of(some), self._is_key))
            if not isinstance(inner := block.content, Record):
                encoder = Encoder(self._context, self._name, self._limit - self._weight, self._must_create)
                encoder._is_state, encoder._is_key, encoder._open = self._is_state, self._is_key, self._open
                inner = encoder.record(encoder.items(list(some)))
                inner = block.content = inner._replace(tree="", data=inner.packed(), parts=())
            self.include(inner)
            # The weight of objects only limits the time for a value that need not be stored.
            self._count(inner.weight if self._limit < WEIGHT_MAX else len(inner.data))
            yield self._placed(blocks, block, np.frombuffer(inner.data, np.uint8))

    def _placed(self, blocks: Blocks, block: Block, data: np.ndarray) -> object:
        if (stored := self._context.blobs.place(block, data.tobytes, blocks.is_chance, blocks.at_once)) is None:
            return self._part(data)
        self._blobs.add(stored)
        return stored

    def _kept_part(self, value: object, traits: Traits) -> str | None:
        if traits.kind not in (Kind.CONTAINER, Kind.TENSOR, Kind.ARRAY) or self._is_state:
            return None
        if self._kept_parts is None:
            self._kept_parts = {id(part): label for label, part in self._known.parts().items()}
        return self._kept_parts.get(id(value))

    def _scalar(self, value: Any, traits: Traits) -> list[object]:
        if isinstance(value, enum.Enum):
            return ["enum", traits.name, value.name]
        if isinstance(value, np.generic):
            return ["number", value.dtype.str, self.add_bytes(value.tobytes())]
        if isinstance(value, range):
            return ["range", value.start, value.stop, value.step]
        if isinstance(value, np.dtype):
            return ["layout", _layout_of(value)]
        if isinstance(value, (torch.dtype, torch.device)):
            return ["dtype" if isinstance(value, torch.dtype) else "device", str(value)]
        return self._reduced(value, traits) if reductions.is_part(traits.of) else self._gap(traits)

    def _reduced(self, value: object, traits: Traits) -> list[object]:
        self._count(reductions.hidden_bytes(value))
        was_reduced = self._is_reduced
        self._is_reduced = True
        sizes = (len(self._data), len(self._parts), self._numbered, self._weight)
        try:
            maker, arguments, state = reductions.reduce(value)
            return ["reduced", maker, [self.encode(one) for one in arguments], self.encode(state)]
        except reductions.Unsupported as error:
            reason = str(error)
        finally:
            self._is_reduced = was_reduced
        del self._data[sizes[0] :], self._parts[sizes[1] :]
        self._numbered, self._weight = sizes[2:]
        return self._gap(traits, reason)

    def _records(self, value: np.ndarray) -> list[object]:
        """An array with fields, objects or text. Only numbers are stored as bytes."""
        self._count(value.nbytes)
        head = ["records", _layout_of(value.dtype), value.shape]
        if all(field.base.kind in _NUMBERS for _, field in flatten_descr(value.dtype)):
            return [*head, self._part(value.ravel().view(np.uint8)), True]
        return [*head, self.items(value.ravel().tolist()), False]

    def _text(self, value: object) -> list[object]:
        """A word in the state of a library's object is one of its options."""
        self._count(64)
        if isinstance(value, pathlib.PurePath):
            return ["path", [str(value)]]
        if type(value) is not str:
            return self._sealed(value, "bytes") if type(value) is bytes else self._gap(self._known.traits_of(value))
        may_be_name = self._is_key or (self._is_state or self._is_reduced) > self._is_data
        is_plain = (may_be_name and sealing.is_name(value)) or sealing.is_plain(value)
        return ["text", [value]] if is_plain else self._sealed(dumps(value).encode(), "json")

    def _sealed(self, data: bytes, form: str) -> list[object]:
        self._count(len(data))
        if (sealed := self._context.sealer.seal(data)) is None:
            return self._gap(self._known.traits_of(""), SECRET)
        return ["sealed", self.add_bytes(sealed), form]

    def _tensor(self, tensor: torch.Tensor) -> Any:
        is_plain = type(tensor) in PLAIN_TENSORS and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)
        if self._is_reduced and variables.is_view_of_parameter(tensor):
            return self._gap(self._known.traits_of(tensor), "it has a view of a parameter")
        if not is_plain or tensor.layout not in (torch.strided, torch.sparse_coo):
            return self._gap(self._known.traits_of(tensor))
        self._has_tensors = True
        role = 2 if type(tensor) is nn.Parameter else 0
        head = ["tensor", str(tensor.dtype), tuple(tensor.shape), tensor.device.type]
        head.append(role + (tensor.requires_grad and tensor.is_leaf))
        if tensor.is_sparse:
            return [*head, self._part(tensor.detach().clone())]
        label = self._known.memory.get(tensor.data_ptr())
        base: Any = None if label is None else self._known.find(label)
        if base is not None and (base.data_ptr(), base.shape) == (tensor.data_ptr(), tensor.shape):
            return ["view", label]
        size = tensor.nbytes
        self._count(size)
        if size and not tensor.untyped_storage().nbytes():
            return self._gap(self._known.traits_of(tensor), "its memory was freed")
        if not tensor.is_cpu:
            return [*head, self._part(tensor.detach())]
        if not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
            tensor = tensor.detach().resolve_conj().resolve_neg().contiguous()
        if size <= _COPIED_BYTES_MAX:
            return [*head, self.add_bytes(ctypes.string_at(tensor.data_ptr(), size))]
        # The commit views it through NumPy, after which the script could not resize its own storage.
        alias = torch.from_dlpack(tensor.detach().reshape(-1).view(torch.uint8))
        return [*head, self._bulk(alias)]

    def _sequence(self, value: Any, traits: Traits) -> Any:
        items = self.items(list(traits.container.__iter__(value)))
        if traits.container is collections.deque:
            return ["deque", items, value.maxlen]
        if traits.container is set:
            self._needs += [traits.name] * (traits.of is not set)
            if not sets.is_supported():
                return self._gap(traits, "this Python hides the order of a set")
            return ["set", items, self.add_bytes(sets.layout_of(value))]
        if traits.of in SEQUENCES.values():
            return [traits.of.__name__, items]
        if traits.container is tuple:
            return ["named", items, traits.name]
        self._needs.append(traits.name)
        return [traits.container.__name__, items]

    def items(self, items: list[Any]) -> Any:
        """A list of trees, or a dict with the bytes of numbers."""
        length = stamps.PIECE_ITEMS if items and type(items[0]) in _FLAT else _BLOCK_ITEMS
        if (blocks := self._blocks) is not None and blocks.has_pieces and len(items) > length and not self._is_reduced:
            pieces = list(self._pieces(blocks, items, length))
            return {"pieces": [pieces, length, self.items(items[len(pieces) * length :])]}
        kinds = set(map(type, items))
        self._count(8 * len(items))
        if len(items) > _BLOCK_ITEMS and kinds == {str}:
            are_plain = all(map(sealing.is_name if self._is_key else sealing.is_plain, items))
            return {"texts": ["texts", items] if are_plain else self._sealed(dumps(items).encode(), "json")}
        if len(items) >= _PACKED_MIN and kinds in ({float}, {int}):
            code = "d" if float in kinds else "q"
            with contextlib.suppress(OverflowError):
                return {code: self.add_bytes(array.array(code, items).tobytes())}
        was_data, self._is_data = self._is_data, self._is_data or self._is_reduced
        trees = items if kinds <= SCALARS else [self.encode(item) for item in items]
        self._is_data = was_data
        return trees

    def _mapping(self, value: Any, traits: Traits) -> Any:
        keys, items = map(list, stamps.items_of(value, dict))
        name = traits.of.__name__ if traits.of in MAPPINGS.values() else None
        if traits.of is collections.defaultdict and value.default_factory in FACTORIES.values():
            name = f"defaultdict {value.default_factory.__name__}"
        elif name is None and not self._is_state:
            self._needs.append(traits.name)
        if self._is_state:
            # A scheduler may list its methods, which the loading object has already.
            pairs = [pair for pair in zip(keys, items) if self._known.traits_of(pair[1]).kind is not Kind.CODE]
            if all(type(key) is str for key in keys):
                return ["names", {key: self.encode(item) for key, item in pairs}]
            keys, items = [key for key, _ in pairs], [item for _, item in pairs]
        was_key, self._is_key = self._is_key, True
        trees = self.items(keys)
        self._is_key = was_key
        return ["dict", trees, self.items(items), name or "dict"]

    def _object(self, value: object, traits: Traits) -> Any:
        name = self._name
        attributes = {}
        self._needs += [traits.name] * traits.is_closable
        for key, part in variables.without_dunders(traits.attributes.of(value)).items():
            self._name = f"{name}.{key}"
            is_resource = self._known.traits_of(part).kind in (Kind.RESOURCE, Kind.IGNORED)
            if self._context.is_harmless(self._name) or (is_resource and self._known.label_of(part) is None):
                self._needs.append(traits.name)
            else:
                attributes[key] = self.encode(part)
        self._name = name
        return ["object", traits.name, attributes]

    def _state(self, value: Any, traits: Traits) -> Any:
        is_optimizer = isinstance(value, torch.optim.Optimizer)
        try:
            with only_local():
                state = own_state.save(value) if is_optimizer else local_state.state_without_wait(value)
        except Exception as error:
            return self._gap(traits, f"its state_dict() raises {type(error).__name__}")
        if traits.kind is not Kind.MODULE or template_of(self._context, traits.name, list(state)) is None:
            if self._must_create and traits.kind is Kind.MODULE and traits.can_create:
                return self._object(value, traits)
            self._needs.append(traits.name)
        self._has_tensors = True
        was_state = self._is_state
        self._is_state = True
        tree = self.encode(state, is_owner=True)
        self._is_state = was_state
        if is_optimizer:
            return ["state", traits.name, tree, parameter_labels(value, self._known)]
        return ["state", traits.name, tree, value.training if traits.kind is Kind.MODULE else None]


def _layout_of(dtype: np.dtype) -> str:
    return "'T'" if dtype.kind == "T" else repr(np.lib.format.dtype_to_descr(dtype))


def parameter_labels(optimizer: torch.optim.Optimizer, known: Known) -> list[list[str]]:
    groups = enumerate(optimizer.param_groups)
    return [[known.label_of(one) or f"#{n}.{at}" for at, one in enumerate(group["params"])] for n, group in groups]


def template_of(context: Context, name: str, keys: list[str]) -> nn.Module | None:
    """A part of the model of which a stored module, with this class and these entries, can be a copy."""
    for module in context.model.modules():
        plain = next(base for base in variables.bases_of(type(module)) if variables.package_of(base) != "evershard")
        if context.known.traits_of_class(plain).name == name:
            own = [*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)]
            if {key for key, _ in module.named_parameters()} <= set(keys) <= {key for key, _ in own}:
                return module
    return None
