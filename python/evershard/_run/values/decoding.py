"""Makes a value from a record of encoding.py. It fills the script's own objects where it may, and imports nothing."""

from __future__ import annotations

import array
import ast
import collections
import copy
import enum
import functools
import itertools
import json
import pathlib
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, cast

import numpy as np
import torch
from torch import nn

from evershard._local_state import devices, placement
from evershard._local_state.codec import dtype_of
from evershard._local_state.snapshot import unpack
from evershard._local_state.table import Stored
from evershard._run.loaders.generators import set_state
from evershard._run.values import aliases, stamps
from evershard._run.values.encoding import (
    FACTORIES,
    MAPPINGS,
    SEQUENCES,
    Context,
    Record,
    parameter_labels,
    template_of,
)
from evershard._run.values.kinds import GENERATORS, PLAIN_TENSORS, Kind
from evershard._run.values.sealing import Lost
from evershard._torch.compat import iterators, private, reductions, sets, variables
from evershard._torch.layers import find_members, only_local
from evershard._torch.model import materialize
from evershard._torch.optim import own_state

#: Stands for a value that the script does not have.
ABSENT: Any = object()


class Decoder:
    """Decodes one record. A method ``_make_<kind>`` takes the value to fill or `ABSENT`, and the fields of a tree."""

    def __init__(self, context: Context, record: Record, linker: aliases.Linker, device: torch.device | None):
        #: For all tensors, if the model has moved to another type of device since the record.
        self._target = device
        self._context = context
        self._linker = linker
        self._known = context.known
        self._record = record
        #: Two places may have shared an object at first.
        self._filled: set[int] = set()
        self._fills_tensors = False
        #: These kinds fill nothing.
        self._plain: dict[str, Callable[..., object]] = {
            "text": self._text,
            "texts": list,
            "path": lambda pieces: pathlib.Path(self._text(pieces)),
            "number": lambda dtype, span: np.frombuffer(self.bytes_at(span), dtype)[0],
            "range": range,
            "dtype": dtype_of,
            "device": lambda name: self._device(torch.device(name).type),
            "layout": _dtype_of,
            "bytes": self.bytes_at,
            "class": reductions.find,
            "known": self._find,
            "view": lambda label: self._find(label).detach(),
            "names": lambda trees: {key: self.decode(tree) for key, tree in trees.items()},
        }

    def decode(self, tree: Any, current: object = ABSENT) -> Any:
        if not isinstance(tree, list):
            return tree
        kind, *fields = tree
        if kind in self._plain:
            return self._plain[kind](*fields)
        make = functools.partial(self._sequence, kind) if kind in SEQUENCES else getattr(self, f"_make_{kind}", None)
        if make is None:
            raise Lost("a later version of Evershard has stored it")
        made = make(current, *fields)
        return self._linker.link(made, current) if kind in aliases.NUMBERED else made

    def bytes_at(self, span: Sequence[int]) -> bytes:
        return self._record.data[span[0] : span[1]]

    def items(self, trees: Any, current: list[object]) -> list[Any]:
        if isinstance(trees, dict):
            ((code, found),) = trees.items()
            if code == "pieces":
                return list(self._pieces(current, *found))
            return self.decode(found) if code == "texts" else array.array(code, self.bytes_at(found)).tolist()
        present = itertools.chain(current, itertools.repeat(ABSENT))
        return [self._part(tree, part) for tree, part in zip(trees, present)]

    def _pieces(self, current: list[object], pieces: list[object], length: int, tail: object) -> Iterator[object]:
        for number, at in enumerate(pieces):
            decoder, tree = self._decoder_of(at)
            yield from decoder.items(tree, current[number * length : (number + 1) * length])
        yield from self.items(tail, current[len(pieces) * length :])

    def _decoder_of(self, at: object) -> tuple[Decoder, object]:
        """For a block that has a record of its own."""
        decoder = Decoder(self._context, Record.unpacked(self._block(at).tobytes()), self._linker, self._target)
        decoder._filled, decoder._fills_tensors = self._filled, self._fills_tensors
        return decoder, json.loads(decoder._record.tree)

    def _make_blob(self, current: object, at: list[object]) -> object:
        decoder, tree = self._decoder_of(at)
        return decoder.decode(tree, current)

    def _block(self, at: object) -> np.ndarray:
        """A part of the record, a blob, or several of those."""
        if isinstance(at, dict):
            return np.concatenate([self._block(one) for one in at["blocks"]])
        if isinstance(at, int):
            return np.asarray(self._record.parts[at])
        return np.frombuffer(self._context.blobs.get(Stored(*cast("list[Any]", at))), np.uint8)

    def _make_appended(self, current: object, head: object, length: int, tail: object) -> object:
        made = self.decode(head, current)
        made[length:] = self.items(tail, [])
        return made

    def _make_log(self, current: object, span: list[int], tail: object) -> object:
        """A growing list of release 0.10.0: a chain of blobs, each with some packed records of items."""
        data, items = self.bytes_at(span), self.items(tail, [])
        while data:
            earlier, sizes, joined = unpack(data)
            for size, end in reversed(list(zip(sizes, itertools.accumulate(sizes)))):
                frame = Record.unpacked(joined[end - size : end])
                items[:0] = Decoder(self._context, frame, aliases.Linker(), None).items(json.loads(frame.tree), [])
            data = self._context.blobs.get(Stored(*earlier[0])) if earlier else b""
        made = current if type(current) is list else []
        made[:] = items
        return self._linker.link(made, current)

    def _part(self, tree: Any, current: object) -> Any:
        """A part that has a label of its own is not filled."""
        if not isinstance(tree, list):
            return tree
        is_shared = id(current) in self._filled or self._known.label_of(current) is not None
        kind = self._known.traits_of(current).kind
        is_shared |= kind in (Kind.TENSOR, Kind.ARRAY) and not self._fills_tensors
        if kind not in (Kind.SCALAR, Kind.TEXT, Kind.RESOURCE):
            self._filled.add(id(current))
        return self.decode(tree, ABSENT if is_shared else current)

    def _device(self, kind: str) -> torch.device:
        home = next((one.device for one in self._context.model.parameters() if one.device.type == kind), None)
        return devices.device_of(kind, home) or torch.device("cpu")

    def _text(self, pieces: list[str | list[str]]) -> str:
        texts = [one if isinstance(one, str) else self._known.texts.get(self._known.present(one[0])) for one in pieces]
        if None in texts:
            raise Lost("the script no longer has its text")
        return "".join(filter(None, texts))

    def _make_sealed(self, _: object, span: list[int], form: str) -> object:
        data = self._context.sealer.unseal(self.bytes_at(span))
        return data if form == "bytes" else json.loads(data)

    def _class(self, name: str, current: object, base: type = object) -> Any:
        kind = type(current) if self._known.traits_of(current).name == name else self._known.find_class(name)
        is_allowed = kind is not None and (base is not object or self._known.traits_of_class(kind).can_create)
        if kind is None or not (is_allowed and issubclass(kind, base)):
            raise Lost(f"the script has no class {name.rpartition(':')[2]}")
        return kind

    def _make_enum(self, current: object, name: str, member: str) -> object:
        if (found := self._class(name, current, enum.Enum).__members__.get(member)) is None:
            raise Lost(f"its class has no member {member}")
        return found

    def _find(self, label: str) -> Any:
        if (found := self._known.find(label)) is None:
            raise Lost(f"it refers to {label.rpartition(':')[2]}, which the script no longer has")
        return found

    def _make_reduced(self, current: object, maker: str, trees: list[object], state: object) -> object:
        return reductions.build(reductions.Reduction(maker, self.items(trees, []), self.decode(state)), current)

    def _make_records(self, current: object, layout: str, shape: list[int], at: Any, is_bytes: bool) -> np.ndarray:
        if is_bytes:
            return _filled(current, self._record.parts[at].view(_dtype_of(layout)).reshape(shape))
        items = self.items(at, [])
        source = np.empty(len(items), _dtype_of(layout))
        for position, item in enumerate(items):
            source[position] = item
        return _filled(current, source.reshape(shape))

    def _make_tensor(
        self, current: Any, dtype: str, shape: list[int], device: str, role: int, at: Any, gradient: object = None
    ) -> torch.Tensor:
        if isinstance(at, list):
            source = torch.from_numpy(np.frombuffer(self.bytes_at(at), np.uint8).copy())
        else:
            source = self._record.parts[at] if isinstance(at, int) else torch.from_numpy(self._block(at))
        if not source.numel():
            source = torch.empty(shape, dtype=dtype_of(dtype), device="cpu")
        elif not source.is_sparse:
            source = source.reshape(-1).view(dtype_of(dtype)).view(shape)
        made: torch.Tensor = current
        if self._can_fill(current, source):
            with torch.inference_mode(current.is_inference()), torch.no_grad():
                current.data.copy_(source)
        else:
            made = source.to(self._target or self._device(device), copy=True)
            made = nn.Parameter(made, bool(role & 1)) if role & 2 else made.requires_grad_(bool(role))
        if made.requires_grad:
            made.grad = self.decode(gradient, made.grad)
        return made

    def _can_fill(self, current: Any, source: torch.Tensor) -> bool:
        if type(current) not in PLAIN_TENSORS or source.is_sparse or current.layout != torch.strided:
            return False
        is_own = current.is_leaf and current.data_ptr() not in self._known.memory and 0 not in current.stride()
        return bool(is_own and (current.shape, current.dtype) == (source.shape, source.dtype))

    def _make_array(self, current: Any, dtype: str, shape: list[int], at: Any) -> np.ndarray:
        if isinstance(at, int):
            return _filled(current, self._record.parts[at])
        data = self.bytes_at(at) if isinstance(at, list) else self._block(at).data
        return _filled(current, np.frombuffer(data, dtype).reshape(shape))

    def _sequence(self, kind: str, current: Any, trees: Any, layout: Sequence[int] = (0, 0)) -> Any:
        base = SEQUENCES[kind]
        is_alike = variables.derives(type(current), base)
        items = self.items(trees, list(base.__iter__(current)) if is_alike and base in (list, tuple) else [])
        if is_alike and base is list:
            list.__setitem__(current, slice(None), items)
        elif base is set:
            current = current if is_alike else set()
            sets.fill(current, items, self.bytes_at(layout))
        else:
            return base(items)
        return current

    def _make_filled(self, current: Any, tree: Any) -> Any:
        """A container whose tensors and arrays are its first ones."""
        self._fills_tensors = True
        return self.decode(tree, current)

    def _make_replaced(self, current: Any, tree: Any) -> Any:
        """A list whose items are made anew."""
        if type(current) is not list:
            return self.decode(tree)
        current[:] = self.decode(tree)
        return current

    def _make_deque(self, current: Any, trees: Any, length: int | None) -> Any:
        items = self.items(trees, [])
        made = current if variables.derives(type(current), collections.deque) else collections.deque(maxlen=length)
        made.clear()
        made.extend(items)
        return made

    def _make_named(self, current: Any, trees: Any, name: str) -> Any:
        kind = self._class(name, current, tuple)
        items = self.items(trees, list(current) if type(current) is kind else [])
        return tuple.__new__(kind, items) if hasattr(kind, "_fields") else kind(items)

    def _make_dict(self, current: Any, key_trees: Any, trees: Any, name: str) -> Any:
        keys = self.items(key_trees, [])
        if not variables.derives(type(current), dict):
            kind, _, factory = name.partition(" ")
            current = collections.defaultdict(FACTORIES[factory]) if factory else MAPPINGS[kind]()
        items = self.items(trees, [dict.get(current, key, ABSENT) for key in keys])
        current.clear()
        for key, item in zip(keys, items):
            current[key] = item
        return current

    def _make_random(self, current: Any, base: int, device: str, span: list[int]) -> Any:
        state = unpack(self.bytes_at(span))
        if not variables.derives(type(current), GENERATORS[base]):
            current = _new_generator(GENERATORS[base], state, self._device(device))
        set_state(current, state)
        return current

    def _make_object(self, current: object, name: str, trees: dict[str, Any]) -> object:
        kind = self._class(name, current)
        if type(current) is not kind:
            native = next(base for base in variables.bases_of(kind) if not self._known.script.has_class(base))
            current = native.__new__(kind)
        attributes = self._known.traits_of(current).attributes
        present = attributes.of(current)
        for key, tree in trees.items():
            attributes.set(current, key, self._part(tree, present.get(key, ABSENT)))
        return current

    def _make_state(self, current: Any, name: str, tree: Any, more: Any) -> object:
        state = self.decode(tree)
        is_alike = self._known.traits_of(current).name == name
        if not is_alike or (isinstance(more, bool) and not self._can_load(current)):
            if not isinstance(more, bool) or (template := template_of(self._context, name, list(state))) is None:
                raise Lost(f"the script has not created its {name.rpartition(':')[2]} at this point")
            current = materialize(template) if find_members(template) else copy.deepcopy(template)
        if isinstance(more, list):
            state = own_state.by_name(current, state, more, parameter_labels(current, self._known))
        try:
            with only_local():
                placement.load(current, state)
        except Exception as error:
            raise Lost(f"its load_state_dict() raises {error!r}") from error
        if isinstance(more, bool):
            current.train(more)
        elif isinstance(more, list):
            private.mark_stepped(current)
        return current

    def _can_load(self, module: nn.Module) -> bool:
        """A variable for the best model may begin as the model itself."""
        is_kept = any(one.data_ptr() in self._known.memory for one in module.parameters() if type(one) is nn.Parameter)
        return not is_kept and not find_members(module)

    def _make_counted(self, current: Any, count: int) -> object:
        if not iterators.skip_to(current, count):
            raise Lost("it is an iterator")
        return current

    def _make_iterator(self, current: object, position: int | None) -> object:
        is_iterator = self._known.traits_of(current).kind is Kind.ITERATOR
        if not is_iterator or stamps.position_of(current, self._known) != position:
            raise Lost("it is an iterator")
        return current

    def _make_other(self, current: object, name: str) -> object:
        if current is ABSENT or self._known.traits_of(current).name != name:
            raise Lost(f"the script has not created its {name.rpartition(':')[2]} again")
        return current


def _filled(current: object, source: np.ndarray) -> np.ndarray:
    """The script's array if it fits, and otherwise a new one."""
    if type(current) is not np.ndarray or (current.shape, current.dtype) != (source.shape, source.dtype):
        return np.array(source)
    if current.__array_interface__["data"][1]:
        return np.array(source)
    current[...] = source
    return current


def _dtype_of(layout: str) -> np.dtype:
    return np.lib.format.descr_to_dtype(ast.literal_eval(layout))


def _new_generator(kind: type, state: Any, device: torch.device) -> object:
    if kind is torch.Generator:
        return torch.Generator(device)
    if kind is random.Random:
        return random.Random(0)
    return kind(getattr(np.random, state["bit_generator"])(0))
