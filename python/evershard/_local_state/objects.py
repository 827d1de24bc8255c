"""The objects given to ``resume()``, and the state of all ranks as one sequence of bytes.

The bytes are a JSON header, the tensors that are equal on all ranks, and each distinct version of the rest. DDP keeps
its parameters equal. Ranks compare everything else at every step, so buffers, samplers and generators come back to
their own rank. division.py says which hosts keep which versions.

Ranks compare DDP's parameters and their optimizer state in full at ticks 1, 2, 4, 8 and so on after each start. With
``overlap=True`` a thread hashes a copy, and the next tick compares. From the first difference on, each rank keeps its
own; a restart before that gives all ranks the same values. Any other tensor of at least 8 KiB is hashed at every tick,
and stored once if it is equal on all ranks.
"""

from __future__ import annotations

import collections
import functools
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from evershard._local_state import devices, module_states, placement
from evershard._local_state.codec import Encoder, Fetch, Section, decode, layouts_of
from evershard._local_state.device_copy import DeviceCopy
from evershard._local_state.digests import DIGEST_BYTES, digest_later, digest_of, sample_of, split
from evershard._local_state.division import Division
from evershard._local_state.frozen.keeping import Frozen, States
from evershard._local_state.layout import TENSORS, Layout
from evershard._local_state.snapshot import Snapshot, framed, partial_prefix
from evershard._local_state.state import Shards, State
from evershard._local_state.team import Team
from evershard._step.hooks import Tick
from evershard._torch.compat import libraries, local_state, private
from evershard._torch.device import generators_of, streams
from evershard._torch.grad import Remote
from evershard._torch.layers import DenseParameters, find_members, hidden_state, only_local
from evershard._torch.optim import own_state, state_types
from evershard.errors import StateWarning

#: A smaller tensor is not worth the exchange that finds out whether it is equal on all ranks.
_COMPARED_BYTES_MIN = 8192
#: Sharing a copy takes two more exchanges. It pays from this size, and from this much for each rank.
_SHARED_BYTES_MIN, _SHARED_BYTES_PER_RANK = 16 << 20, 1 << 20
_MODULE_STATES = (dict, collections.OrderedDict)


class Objects:
    """Saves and loads the user's objects."""

    def __init__(self, objects: Sequence[Any]):
        for one in objects:
            has_state = hasattr(one, "state_dict") and hasattr(one, "load_state_dict")
            if not has_state and not isinstance(one, torch.Generator):
                kind = type(one).__name__
                raise TypeError(f"resume() takes objects with state_dict() and load_state_dict(), not a {kind}")
        hidden_state.watch()
        modules = [one for one in objects if isinstance(one, nn.Module)]
        members = [member for module in modules for member in find_members(module)]
        optimizers = [*objects, *(member.table_optimizer for member in members)]
        wrappers = [
            *(m for module in modules for m in module.modules()),
            *(getattr(one, "ddp_wrapper", None) for one in optimizers),
        ]
        self.ddps = list(dict.fromkeys(one for one in wrappers if isinstance(one, DistributedDataParallel)))
        self._dense = [member for member in members if isinstance(member, DenseParameters)]
        for dense in self._dense:
            dense.shared_buffers.is_kept = True
        self.reorder(objects)
        self.parameters = [p for module in modules for p in module.parameters() if not isinstance(p, Remote)]
        self.fsdp_units = [one for module in modules for one in module.modules() if private.is_fsdp_unit(one)]
        self._has_shards = bool(self.fsdp_units) or self.has_optimizer_shards()
        self.device = next((one.device for one in self.parameters), torch.device("cpu"))
        #: Replaces the pairing by position: turns the saved states into pairs of an object and its state.
        self.fit: Callable[[list[Any]], list[Any]] | None = None
        #: False once the parameters under DDP were found to differ between the ranks.
        self.trusts_ddp = True
        #: If any rank has a doubt that those parameters are equal, all call `on_doubt` in `save`. That may raise, and
        #: returns whether a difference is temporary, so that one version is still enough.
        self.has_doubt = False
        self.on_doubt: Callable[[], bool] = bool
        #: None while all tensors are part of each state.
        self.frozen: Frozen | None = None
        #: Whether a frozen tensor has changed, perhaps only on some ranks.
        self._has_thawed = False
        self._saves = 0
        self._late_digest: Callable[[], bytes] | None = None
        self._layout: Layout = {}
        self._common_staging, self._rest_staging = devices.Staging(), devices.Staging()
        groups = (group for one in objects if isinstance(one, torch.optim.Optimizer) for group in one.param_groups)
        tensors = [*(p for module in modules for p in module.parameters()), *(p for g in groups for p in g["params"])]
        self.layouts = layouts_of([*tensors, *(buffer for module in modules for buffer in module.buffers())])
        self._of_devices = generators_of(tensors)
        self._home = next((one.device for one in tensors if one.device.type not in ("cpu", "meta")), None)
        for device in {one.device for one in tensors}:
            streams.watch(device)

    def reorder(self, objects: Sequence[Any]) -> None:
        """Sets the order in which the constructor's objects are saved. Only `fit` may change it."""
        # The state of a `DenseParameters` is on the cluster.
        self._objects = [placement.unwrapped(one) for one in objects if not isinstance(one, DenseParameters)]

    def check(self) -> None:
        """Raises if a model, optimizer or scheduler cannot be saved.

        Other objects wait for the first tick, because ``state_dict()`` starts a loader, before its ``set_epoch()``.
        """
        with only_local():
            for one in self._objects:
                if isinstance(one, (nn.Module, torch.optim.Optimizer)) or hasattr(one, "last_epoch"):
                    Encoder(lambda tensor: True).encode(_state_of(one))

    def module_states(self) -> States:
        with only_local():
            return _of_modules(self._objects, [isinstance(one, nn.Module) and _state_of(one) for one in self._objects])

    def save(
        self, team: Team, writers: Sequence[int], tick: Tick | None = None, kept: DeviceCopy | None = None
    ) -> State:
        """The state, which is empty unless this rank has a part in its copy. All ranks must call this.

        `writers` has the writer of each rank's host. For a tick in the background, the state may have late buffers,
        which last until the next call. So it may with `kept`, which a run with resident rows passes to delay the
        transfer. Its ranks do not share the copy.
        """
        is_writer = writers[team.rank] == team.rank
        can_share = kept is None and len(set(writers)) < len(writers)
        self._saves += 1
        streams.join()
        tick = tick or Tick()
        is_behind = tick.is_behind
        replicated = self._replicated() if team.size > 1 else None
        encoder = Encoder(None if replicated is None else lambda tensor: tensor.data_ptr() in replicated, self._layout)
        tree, self._layout = self._encode(encoder), encoder.layout
        common, rest = encoder.sections
        # DDP overwrites buffers with those of its first rank, so they do not matter for a resize.
        sent = {buffer.data_ptr() for ddp in self.ddps if ddp.broadcast_buffers for buffer in ddp.buffers()}
        are_sent = [isinstance(one, torch.Tensor) and one.data_ptr() in sent for one in rest.parts]
        # DDP's tensors are compared only after 1, 2, 4, ... steps, which finds setups that let them differ.
        is_due = team.size > 1 and not self._saves & (self._saves - 1)
        is_checked = (is_due and not tick.is_overlapped) or self._has_thawed
        is_large = common.size + rest.size >= max(_SHARED_BYTES_MIN, _SHARED_BYTES_PER_RANK * team.size)
        shares = can_share and is_large and all(isinstance(one, torch.Tensor) and one.is_cpu for one in common.parts)
        held = kept.take(common.parts) if kept is not None and is_writer and not is_checked else []
        self._rest_staging.start(rest.parts)
        self._common_staging.start(common.parts if is_checked or (is_writer and not is_behind) else [])
        defers = self.frozen is not None and tick.is_overlapped and self.frozen.can_defer()
        if self.frozen is not None and not defers and not self.frozen.confirm(self._rest_staging, self._common_staging):
            self._saves -= 1
            return self.save(team, writers, tick, kept)
        devices.wait(self._rest_staging, self._common_staging)
        earlier, self._late_digest, self._has_thawed = self._late_digest, None, False
        rest.parts[:] = buffers = rest.buffers()
        of_ranks, differ = [0] * team.size, False
        are_deferring = [defers]
        sizes: list[int] | None = None
        if team.size > 1:
            # Resident rows make a step too short for hashing the shards, which differ anyway.
            compared = [] if kept is not None and self._has_shards else buffers
            text, digests = framed(tree), [digest_of([buffer]) for buffer in compared]
            own_size = len(text) + sum(map(len, buffers))
            text += b"" if compared is buffers else b"%d" % team.rank
            large = {at: digests[at] for at, buffer in enumerate(compared) if len(buffer) >= _COMPARED_BYTES_MIN}
            if shares:
                common.parts[:] = common.buffers()
            own = [
                common.size.to_bytes(DIGEST_BYTES, "little"),
                digest_of(common.buffers() if is_checked else []),
                digest_of([text, *(digest for digest, is_sent in zip(digests, are_sent) if not is_sent)]),
                digest_of([text, *digests]),
                bytes(DIGEST_BYTES) if earlier is None else earlier(),
                bytes([bool(large)]) * DIGEST_BYTES,
                bytes([self.has_doubt]) * DIGEST_BYTES,
                sample_of(common.buffers()) if shares else bytes(DIGEST_BYTES),
                bytes(DIGEST_BYTES) if self.frozen is None else self.frozen.summary,
                bytes([defers]) * DIGEST_BYTES,
                own_size.to_bytes(DIGEST_BYTES, "little"),
            ]
            gathered = list(zip(*map(split, team.gather_fixed(b"".join(own)))))
            sizes = [int.from_bytes(one, "little") for one in gathered.pop()]
            are_deferring = [any(one) for one in gathered.pop()]
            lengths, trusted, lasting, _, earlier_trusted, has_large, doubts, samples, summaries = map(set, gathered)
            if self.frozen is not None and not self.frozen.is_agreed(summaries):
                # The ranks may have replaced different tensors by references, so this attempt does not count.
                self._has_thawed = self.frozen.agree(summaries)
                self._saves -= 1
                self._late_digest = earlier
                return self.save(team, writers, tick, kept)
            is_temporary = any(map(any, doubts)) and self.on_doubt()
            if len(lengths) > 1 or len(earlier_trusted) > 1 or (len(trusted) > 1 and not is_temporary):
                self.trusts_ddp = False
                return self.save(team, writers, tick, kept)
            if is_due and not is_checked and not is_temporary:
                self._late_digest = digest_later(common)
            # The shares of ranks that differ would add up to a state that none of them has.
            shares = shares and len(samples) == 1 and not any(map(any, doubts))
            numbers = {digest: number for number, digest in enumerate(dict.fromkeys(gathered[3]))}
            of_ranks, differ = [numbers[digest] for digest in gathered[3]], len(lasting) > 1
            if any(of_ranks) and all(map(any, has_large)):
                everywhere = set.intersection(*(set(split(one)) for one in team.gather(b"".join(large.values()))))
                encoder.make_common({at: digest for at, digest in large.items() if digest in everywhere})
                sizes = None
        if self.frozen is not None:
            self.frozen.deferring = [rank for rank, one in enumerate(are_deferring) if one]
        if not (any(of_ranks) or is_writer or shares):
            return State()
        version = [np.frombuffer(framed(tree), np.uint8), *encoder.sections[1].buffers()]
        division = _divide(team, writers, of_ranks, common.size, sum(map(len, version)), sizes)
        header = _header(tuple(of_ranks), differ, (common.size, *division.sizes))
        if division.is_sharded:
            header = partial_prefix(division.kept_by(writers[team.rank]), len(division.sizes)) + header
            shards = Shards(division, version, len(header) + common.size)
            if not is_writer:
                return State(shards=shards)
            return self._state(header, common, [], is_behind, shards=shards, held=held)
        versions = _exchange(team, division, version, is_writer or shares) if any(of_ranks) else version
        return self._state(header, common, versions, is_behind, shares, held=held) if is_writer or shares else State()

    def _state(
        self,
        header: bytes,
        common: Section,
        versions: list[np.ndarray],
        is_behind: bool,
        shares: bool = False,
        shards: Shards | None = None,
        held: Sequence[int] = (),
    ) -> State:
        is_late = is_behind and any(view is None for view in common.views)
        # Layers are sharded because the device's memory is scarce.
        late = self._common_staging.start(common.parts, takes_snapshot=shards is None) if is_late else held
        buffers = [np.frombuffer(header, np.uint8), *common.buffers(), *versions]
        wait = functools.partial(devices.wait, self._common_staging)
        return State(buffers, {1 + at for at in late}, wait, shares, shards)

    def load(self, snapshot: Snapshot, rank: int, ranks: int, fetch: Fetch) -> None:
        tree, sections = snapshot.encoded(rank)
        if len(tree) != len(self._objects) and self.fit is None:
            raise ValueError(
                f"the job's state is of {len(tree)} objects, but resume() got {len(self._objects)}: pass the same "
                "ones in the same order"
            )
        if snapshot.do_ranks_differ and snapshot.ranks != ranks:
            warnings.warn(
                f"the job's {snapshot.ranks} ranks differed in their state, such as a generator: each of the "
                f"{ranks} now continues with that of its rank modulo {snapshot.ranks}",
                StateWarning,
                stacklevel=5,
            )
        places = placement.Placement(self._home)
        states = (decode(encoded, sections, self.layouts, places.place, fetch=fetch) for encoded in tree)
        if snapshot.ranks != ranks and self.has_optimizer_shards():
            states = (_with_all_shards(state, at, snapshot, places) for at, state in enumerate(states))
        generators = [one for one in self._objects if isinstance(one, torch.Generator)]
        pulled = [(dense.shared_buffers, dense.shared_buffers.copy()) for dense in self._dense]
        retyped: dict[torch.Tensor, torch.dtype] = {}
        with only_local():
            for one, state in zip(self._objects, states) if self.fit is None else self.fit(list(states)):
                if not isinstance(one, torch.Generator):
                    inner = placement.unwrapped(one)
                    placement.load(inner, places.for_loading(inner, state))
                    local_state.spare_generators(one, generators)
                    if isinstance(inner, nn.Module):
                        retyped.update(state_types.former_types(inner, state))
        state_types.follow(retyped)
        for one, encoded in zip(self._objects, tree):
            if isinstance(one, torch.Generator):
                self._set_generator(one, decode(encoded, sections))
        for buffers, before in pulled:
            buffers.undo_load(before)

    def differing_ranks(self, team: Team) -> list[int]:
        """Those whose parameters under DDP differ from the first one's. All ranks must call this."""
        encoder = Encoder(lambda tensor: True)
        encoder.encode(self._under_ddp())
        digests = team.gather_fixed(digest_of(encoder.sections[0].buffers()))
        return [rank for rank, digest in enumerate(digests) if digest != digests[0]]

    def has_optimizer_shards(self) -> bool:
        """Under ZeRO, a resize moves parameters to other ranks."""
        return any(libraries.is_zero(getattr(one, "local_optimizer", one)) for one in self._objects)

    def are_as_in(self, snapshot: Snapshot, parameters: set[torch.Tensor]) -> bool:
        """For the first rank. False unless the snapshot has each of these parameters as an equal plain tensor."""
        tree, sections = snapshot.encoded(0)
        equal = set()
        for module, encoded in zip(self._objects, tree):
            saved = dict(encoded[1]) if isinstance(module, nn.Module) and isinstance(encoded, list) else {}
            for name, parameter in module.named_parameters() if saved else ():
                is_plain = parameter in parameters and name in saved and saved[name][0] == "tensor"
                if is_plain and torch.equal(decode(saved[name], sections).cpu(), parameter.detach().cpu()):
                    equal.add(parameter)
        return len(equal) == len(parameters)

    def large_tensors(self, size_min: int) -> dict[tuple[int, int], torch.Tensor]:
        """The parameters, optimizer state and buffers of at least this many bytes, by their address and size."""
        buffers = (buffer for one in self._objects if isinstance(one, nn.Module) for buffer in one.buffers())
        states = (one.state for one in self._objects if isinstance(one, torch.optim.Optimizer))
        slots = (slot for state in states for own in state.values() if isinstance(own, dict) for slot in own.values())
        return {
            (one.data_ptr(), one.nbytes): one
            for one in (*self.parameters, *slots, *buffers)
            if type(one) in TENSORS and one.is_cpu and one.layout == torch.strided and one.nbytes >= size_min
        }

    def schedulers(self) -> list[Any]:
        return [one for one in self._objects if hasattr(one, "last_epoch")]

    def _encode(self, encoder: Encoder) -> list[Any]:
        """Generators come last, because another object's ``state_dict()`` may draw from them."""
        with only_local():
            states = [None if isinstance(one, torch.Generator) else _state_of(one) for one in self._objects]
            replaced: States = {}
            if self.frozen is not None:
                of_modules = _of_modules(self._objects, states)
                self.frozen.inspect(of_modules)
                replaced = self.frozen.with_references(of_modules)
            tree = [encoder.encode(replaced.get(at, state)) for at, state in enumerate(states)]
        for at, one in enumerate(self._objects):
            if isinstance(one, torch.Generator):
                tree[at] = encoder.encode(self._get_generator(one))
        return tree

    def _get_generator(self, generator: torch.Generator) -> Any:
        """PyTorch's default generator stands for those of the model's devices too."""
        if generator is not torch.default_generator or not self._of_devices:
            return generator.get_state()
        return [generator.get_state(), *(one.get_state() for one in self._of_devices)]

    def _set_generator(self, generator: torch.Generator, state: Any) -> None:
        own, *others = state if isinstance(state, list) else [state]
        generator.set_state(own)
        for one, saved in zip(self._of_devices, others):
            one.set_state(saved)

    def _under_ddp(self) -> list[torch.Tensor]:
        return module_states.tensors_of(
            parameter
            for ddp in self.ddps
            for name, parameter in ddp.module.named_parameters()
            if name not in ddp.parameters_to_ignore
        )

    def _replicated(self) -> set[int]:
        """The addresses of the parameters that DDP keeps equal, and of their optimizer state."""
        parameters = self._under_ddp() if self.trusts_ddp else []
        states = [one.state for one in self._objects if isinstance(one, torch.optim.Optimizer)]
        slots = [slot for state in states for one in parameters for slot in state.get(one, {}).values()]
        dense = (one for one in (*parameters, *slots) if isinstance(one, torch.Tensor) and one.layout == torch.strided)
        return {tensor.data_ptr() for tensor in dense}


def is_transparent(one: Any) -> bool:
    """Whether its state is known to have no more than its own parameters and settings."""
    if isinstance(one, nn.Module):
        kind = type(one)
        is_plain = kind.state_dict is nn.Module.state_dict and kind.get_extra_state is nn.Module.get_extra_state
        return is_plain or kind.__module__.startswith(("torch", "evershard"))
    return hasattr(one, "last_epoch") or type(one).__module__.startswith(("torch", "evershard"))


@functools.lru_cache(maxsize=16)
def _header(of_ranks: tuple[int, ...], differ: bool, sizes: tuple[int, ...]) -> bytes:
    return framed({"ranks": of_ranks, "differ": differ, "sizes": sizes})


def _divide(
    team: Team, writers: Sequence[int], of_ranks: list[int], common_size: int, own_size: int, known: list[int] | None
) -> Division:
    """`known` has each rank's size, which saves an exchange."""
    sizes = dict(zip(of_ranks, known or team.numbers(own_size))) if any(of_ranks) else {0: own_size}
    return Division(of_ranks, [common_size, *sizes.values()], writers)


def _exchange(team: Team, division: Division, own: list[np.ndarray], is_receiver: bool) -> list[np.ndarray]:
    """All versions of a state that is not sharded, for a rank that has a part in its copy."""
    versions = [np.empty(size, np.uint8) for size in division.sizes] if is_receiver else []
    targets = {division.of_ranks.index(number): one for number, one in enumerate(versions)}
    team.collect(own, max(division.sizes), targets, division.transfer_bytes)
    return versions


def _with_all_shards(state: Any, at: int, snapshot: Snapshot, places: placement.Placement) -> Any:
    """Adds the other ranks' entries to the state of an optimizer. ZeRO loads only those of this rank's parameters."""
    if isinstance(state, dict) and "param_groups" in state and isinstance(state.get("state"), dict):
        for tree, sections in map(snapshot.encoded, range(snapshot.ranks)):
            state["state"] = {**decode(tree[at], sections, place=places.place)["state"], **state["state"]}
    return state


def _of_modules(objects: Sequence[Any], states: Sequence[Any]) -> States:
    pairs = enumerate(zip(objects, states))
    return {at: state for at, (one, state) in pairs if isinstance(one, nn.Module) and type(state) in _MODULE_STATES}


def _state_of(one: Any) -> Any:
    if isinstance(one, nn.Module):
        return module_states.state_of(one)
    return own_state.save(one) if isinstance(one, torch.optim.Optimizer) else local_state.state_without_wait(one)
