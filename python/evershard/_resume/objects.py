"""The objects given to ``resume()``, and the state of all ranks as one sequence of bytes.

The bytes are a JSON header, the tensors that DDP keeps equal, and each distinct version of the rest. Ranks compare the
rest at every step, so buffers, samplers and generators come back to their own rank.
"""

from __future__ import annotations

import hashlib
import json
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._resume.codec import Encoder, Views, decode
from evershard._resume.team import Team
from evershard._torch.dense import DenseParameters
from evershard._torch.members import find_members
from evershard._torch.remote import Remote
from evershard._torch.state import local_only


class Objects:
    """Saves and loads the user's objects."""

    def __init__(self, objects: Sequence[Any]):
        for one in objects:
            has_state = hasattr(one, "state_dict") and hasattr(one, "load_state_dict")
            if not has_state and not isinstance(one, torch.Generator):
                kind = type(one).__name__
                raise TypeError(f"resume() takes objects with state_dict() and load_state_dict(), not a {kind}")
        modules = [one for one in objects if isinstance(one, nn.Module)]
        members = [member for module in modules for member in find_members(module)]
        optimizers = [*objects, *(member._optimizer for member in members)]
        wrappers = [
            *(m for module in modules for m in module.modules()),
            *(getattr(one, "_ddp", None) for one in optimizers),
        ]
        self.ddps = list(dict.fromkeys(one for one in wrappers if isinstance(one, DistributedDataParallel)))
        self._dense = [member for member in members if isinstance(member, DenseParameters)]
        # The state of a `DenseParameters` is on the cluster.
        self._objects = [_unwrapped(one) for one in objects if not isinstance(one, DenseParameters)]
        self._parameters = [p for module in modules for p in module.parameters() if not isinstance(p, Remote)]
        self.device = next((one.device for one in self._parameters), torch.device("cpu"))
        self._trusts_ddp = True
        self._saves = 0
        self._views: Views = {}

    def save(self, team: Team, is_writer: bool) -> list[np.ndarray]:
        """The parts of the state; none unless `is_writer`. All ranks must call this."""
        self._saves += 1
        replicated = self._replicated() if team.size > 1 else None
        encoder = Encoder(lambda tensor: replicated is None or tensor.data_ptr() in replicated)
        with _local():
            tree = [encoder.encode(_state_of(one)) for one in self._objects]
        common, rest = encoder.sections
        parts: list[Any] = [_framed(tree), *(buffer.data for buffer in rest.buffers())]
        versions, differ = [b"".join(parts)], False
        if team.size > 1:
            # DDP's tensors are compared only after 1, 2, 4, ... steps, which finds setups that let them differ.
            checked = common.buffers() if not self._saves & (self._saves - 1) else []
            sent = {buffer.data_ptr() for ddp in self.ddps if ddp.broadcast_buffers for buffer in ddp.buffers()}
            are_sent = [False, *(isinstance(one, torch.Tensor) and one.data_ptr() in sent for one in rest.parts)]
            lasting = [part for part, is_sent in zip(parts, are_sent) if not is_sent]
            digests = team.gather_fixed(_digest([_framed(common.size), *checked]) + _digest(lasting) + _digest(parts))
            if len({one[:16] for one in digests}) > 1:
                self._trusts_ddp = False
                return self.save(team, is_writer)
            # DDP overwrites buffers with those of its first rank, so they do not matter for a resize.
            differ = len({one[16:32] for one in digests}) > 1
            versions = team.gather(versions[0]) if len(set(digests)) > 1 else versions * team.size
        if not is_writer:
            return []
        distinct = {version: at for at, version in enumerate(dict.fromkeys(versions))}
        sizes = [common.size, *map(len, distinct)]
        header = {"ranks": [distinct[one] for one in versions], "differ": differ, "sizes": sizes}
        return [
            np.frombuffer(_framed(header), np.uint8),
            *common.buffers(self._views),
            *(np.frombuffer(one, np.uint8) for one in distinct),
        ]

    def load(self, data: bytes, team: Team) -> None:
        header, body = _unframed(memoryview(data))
        ends = np.cumsum([0, *header["sizes"]]).tolist()
        common, *versions = (body[start:end] for start, end in zip(ends, ends[1:]))
        ranks = header["ranks"]
        tree, rest = _unframed(versions[ranks[team.rank % len(ranks)]])
        if len(tree) != len(self._objects):
            raise ValueError(
                f"the job's state is of {len(tree)} objects, but resume() got {len(self._objects)}: pass the same "
                "ones in the same order"
            )
        if header["differ"] and len(ranks) != team.size:
            warnings.warn(
                f"the job's {len(ranks)} ranks differed in their state, such as a generator: each of the "
                f"{team.size} now continues with that of its rank modulo {len(ranks)}",
                stacklevel=4,
            )
        # These buffers are pulled from the cluster, and a change to them would be pushed.
        pulled = [(buffer, buffer.clone()) for dense in self._dense for buffer in dense.module.buffers()]
        with _local():
            for one, encoded in zip(self._objects, tree):
                state = decode(encoded, (common, rest))
                one.set_state(state) if isinstance(one, torch.Generator) else one.load_state_dict(state)
        for buffer, before in pulled:
            buffer.copy_(before)

    def fingerprint(self) -> list[Any]:
        """Changes when a scheduler steps or a parameter is written."""
        return [
            *(getattr(one, "last_epoch", None) for one in self._objects),
            *(one._version for one in self._parameters),
        ]

    def _replicated(self) -> set[int]:
        """The addresses of the parameters that DDP keeps equal, and of their optimizer state."""
        parameters = [
            parameter
            for ddp in self.ddps * self._trusts_ddp
            for name, parameter in ddp.module.named_parameters()
            if name not in ddp.parameters_to_ignore and not isinstance(parameter, Remote)
        ]
        states = [one.state for one in self._objects if isinstance(one, torch.optim.Optimizer)]
        slots = [slot for state in states for one in parameters for slot in state.get(one, {}).values()]
        dense = (one for one in (*parameters, *slots) if isinstance(one, torch.Tensor) and one.layout == torch.strided)
        return {tensor.data_ptr() for tensor in dense}


def _unwrapped(one: Any) -> Any:
    """Wrappers change the keys of a state, and may differ between runs."""
    while isinstance(one, DistributedDataParallel) or (isinstance(one, nn.Module) and "_orig_mod" in one._modules):
        one = one.module if isinstance(one, DistributedDataParallel) else one._orig_mod
    return one


def _state_of(one: Any) -> Any:
    if getattr(type(one), "state_dict", None) is nn.Module.state_dict:
        # Detaching the tables' handles would cost more than everything else but the copy.
        return one.state_dict(keep_vars=True)
    return one.get_state() if isinstance(one, torch.Generator) else one.state_dict()


@contextmanager
def _local() -> Iterator[None]:
    token = local_only.set(True)
    try:
        yield
    finally:
        local_only.reset(token)


def _framed(value: Any) -> bytes:
    text = json.dumps(value, separators=(",", ":")).encode()
    return len(text).to_bytes(8, "little") + text


def _unframed(data: memoryview) -> tuple[Any, memoryview]:
    end = 8 + int.from_bytes(data[:8], "little")
    return json.loads(bytes(data[8:end])), data[end:]


def _digest(buffers: Sequence[Any]) -> bytes:
    digest = hashlib.blake2b(digest_size=16)
    for buffer in buffers:
        digest.update(buffer)
    return digest.digest()
