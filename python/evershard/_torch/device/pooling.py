"""Calls the native arithmetic of lookups: distinct ids, outputs from rows, and gradients of rows."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from evershard._evershard import Lookups, PendingPush, RowsAhead
from evershard._torch.compat import private
from evershard._torch.device.blocks import Call, Part, SumPlan
from evershard._torch.device.bus import Event, Shipment
from evershard._torch.device.pools import Located, Lookup
from evershard.arrays import as_ids

#: A smaller output is made at its lookup, in less time than another thread would cost.
BACKGROUND_FLOATS_MIN = 1 << 18


class Placement(NamedTuple):
    """How a lookup gets its rows on the accelerator on which a run trains them."""

    device: torch.device
    dtype: torch.dtype
    #: Whether it gets a row for each id, which is its output. Otherwise it gets the distinct rows.
    is_direct: bool


class Embedder(Protocol):
    """What this layer needs of an embedding module."""

    table: Any
    weight_handle: Any
    padding_idx: int | None
    max_norm: float | None
    has_bags: bool

    def stores_padding(self) -> bool: ...
    def pools_natively(self) -> bool: ...
    def placement(self) -> Placement | None: ...
    def read_terms(self) -> dict[str, Any] | None: ...


class Planned(NamedTuple):
    """What a pipeline has prepared for the lookups of a batch that have their rows on an accelerator."""

    lookups: list[Lookup]
    located: Located
    #: By width, if each of the lookups gets a gradient.
    sums: dict[int, SumPlan]


@dataclasses.dataclass(slots=True)
class Distinct:
    """The rows that one lookup needs."""

    table: Any
    ids: np.ndarray
    #: For each id of the lookup, its position in `ids`.
    inverse: np.ndarray
    #: The position of the padding row. Unless the table stores it, it is one past the end and is not pulled.
    padding: int | None
    #: The consistency arguments of ``Table.pull``, unless the default ones apply. Only that call takes them.
    terms: dict[str, Any] | None = None
    #: Their pull, if an exact pipeline has started it.
    ahead: RowsAhead | None = None
    #: That pull, if it also makes the lookup's output.
    pooled_by: RowsAhead | None = None
    #: Their values, if a stale pipeline has pulled them. The first use takes them.
    rows: np.ndarray | None = None
    #: The push that sent these rows in its first stage.
    urgent_in: PendingPush | None = None
    #: The lookup's output, if it was pooled ahead. The first use takes it.
    gathered: torch.Tensor | None = None
    #: For a module on a device: the rows that go there with those of other lookups, and their place before `inverse`.
    cargo: tuple[np.ndarray, Shipment, slice] | None = None
    #: Which of the ids have a row, once an evaluation has asked.
    exists: np.ndarray | None = None
    #: With one, a read leaves its result in `gathered`, and `cargo` has only `inverse`. The event follows that read.
    placement: Placement | None = None
    made: Event | None = None
    #: The call that has located its rows for that read.
    located: Call | None = None
    planned: Planned | None = None

    @property
    def is_direct(self) -> bool:
        return self.placement is not None and self.placement.is_direct

    def part(self, padding: int | None) -> Part:
        """The terms of its gradient on an accelerator. `padding` is the position of a stored padding row."""
        return Part(self.ids, self.inverse if self.is_direct else None, padding)

    def take_gathered(self) -> torch.Tensor:
        """For the current stream, after a read with a placement."""
        assert self.gathered is not None
        assert self.made is not None
        taken, self.gathered = self.gathered, None
        self.made.share([taken])
        return taken


def find_distinct(lookups: Sequence[tuple[Embedder, np.ndarray]]) -> list[Distinct]:
    """Removes the repeated ids of each module's lookup."""
    results = []
    for (module, _), (ids, inverse) in zip(lookups, Lookups.distinct([as_ids(ids)[0] for _, ids in lookups])):
        padding = None
        if module.padding_idx is not None:
            at = int(np.searchsorted(ids, module.padding_idx))
            if at < len(ids) and ids[at] == module.padding_idx:
                padding = at
                if not module.stores_padding():
                    ids = np.delete(ids, at)
                    padding = len(ids)
                    inverse = np.where(inverse == at, padding, inverse - (inverse > at))
        terms = module.read_terms() if hasattr(module, "consistency") else None
        results.append(Distinct(module.table, ids.view(np.uint64), inverse, padding, terms))
    return results


class Pooling:
    """How the output of a lookup is made from its distinct rows. The native module reads the attributes.

    Args:
        shape: of the output, without its last dimension.
        bounds: where each bag starts among the ids, and where the last one ends; None without bags.
    """

    def __init__(self, found: Distinct, shape: tuple, bounds: np.ndarray | None = None, is_mean: bool = False):
        self.found, self.shape, self.bounds, self.is_mean = found, shape, bounds, is_mean
        self.inverse, self.rows, self.dim = found.inverse, len(found.ids), found.table.dim
        self.skipped = found.padding if bounds is not None or found.padding == self.rows else None


def _pooled(lookups: Sequence[tuple[Pooling, np.ndarray]]) -> list[torch.Tensor]:
    buffers = Lookups.pool([(pooling, rows.reshape(-1)) for pooling, rows in lookups]) if lookups else ()
    return [
        torch.from_numpy(buffer[start:].reshape(*pooling.shape, pooling.dim))
        for (pooling, _), (buffer, start) in zip(lookups, buffers)
    ]


class Outputs:
    """Those of lookups of flat ids without bags, made before their rows have arrived. They are valid after `fill`."""

    def __init__(self, poolings: Sequence[Pooling]):
        self.tensors: list[Any] = [one.found.gathered for one in poolings]
        self._missing: list[tuple[Pooling, np.ndarray]] = []
        for at, one in enumerate(poolings):
            one.found.gathered = None
            if self.tensors[at] is None:
                self.tensors[at] = torch.empty(len(one.inverse), one.dim, dtype=torch.float32, device="cpu")
                self._missing.append((one, self.tensors[at].numpy().reshape(-1)))

    def fill(self, rows: dict[int, np.ndarray]) -> None:
        """`rows` has those of each `Distinct`, by its ``id()``."""
        if self._missing:
            Lookups.fill([(pooling, rows[id(pooling.found)].reshape(-1), flat) for pooling, flat in self._missing])


def pool(lookups: Sequence[tuple[Pooling, torch.Tensor]]) -> list[torch.Tensor]:
    """The output of each lookup, given its distinct rows."""
    made = iter(_pooled([(pooling, rows.numpy()) for pooling, rows in lookups if pooling.found.gathered is None]))
    outputs = []
    for pooling, _ in lookups:
        output, pooling.found.gathered = pooling.found.gathered, None
        if output is None:
            output = next(made)
        elif len(pooling.shape) != 1:
            output = output.view(*pooling.shape, pooling.dim)
        outputs.append(output)
    return outputs


def pool_on_arrival(module: Embedder, found: Distinct) -> None:
    """Has the pull of a large lookup make its output too. `receive_output` gets that, unless the rows change."""
    is_large = len(found.inverse) * found.table.dim >= BACKGROUND_FLOATS_MIN
    if found.ahead is not None and is_large and module.pools_natively() and not module.has_bags:
        found.ahead.pool(Pooling(found, found.inverse.shape))
        found.pooled_by = found.ahead


def receive_output(found: Distinct) -> None:
    """Follows the read of the lookup's rows."""
    output = None if found.pooled_by is None else found.pooled_by.take_output()
    found.pooled_by = None
    if output is not None:
        buffer, start = output
        found.gathered = torch.from_numpy(buffer[start:].reshape(len(found.inverse), found.table.dim))


def gather(lookups: Iterable[tuple[Embedder, Distinct, np.ndarray]]) -> None:
    """Pools the expected lookups of modules ahead, or makes their rows share a copy to the modules' device.

    Bags are pooled at their lookup, which has their offsets.
    """
    plain = []
    shipments: dict[torch.device, Shipment] = {}
    for module, found, rows in lookups:
        if found.gathered is not None or module.placement() is not None:
            continue
        if module.pools_natively():
            if not module.has_bags:
                plain.append((Pooling(found, found.inverse.shape), rows))
        elif module.max_norm is None:
            device = module.weight_handle.like.device
            shipment = shipments.setdefault(device, Shipment(device))
            found.cargo = (rows, shipment, shipment.add(rows, found.inverse))
    for (pooling, _), output in zip(plain, _pooled(plain)):
        pooling.found.gathered = output


def sum_gradients(lookups: Sequence[tuple[Pooling, torch.Tensor]]) -> list[np.ndarray]:
    """The gradient of each lookup's distinct rows, given that of its output."""
    # `to_dense` releases the GIL even if it has nothing to do.
    dense = [(pooling, grad if grad.layout == torch.strided else grad.to_dense()) for pooling, grad in lookups]
    arrays = [(pooling, _floats(grad).reshape(-1, pooling.dim)) for pooling, grad in dense]
    return [sums.reshape(-1, pooling.dim) for sums, (pooling, _) in zip(Lookups.sum_gradients(arrays), lookups)]


def _floats(grad: torch.Tensor) -> np.ndarray:
    return (grad if grad.dtype is torch.float32 else grad.float()).numpy()


def private_memory(grads: Sequence[torch.Tensor]) -> list[torch.Tensor] | None:
    """Each storage of these tensors as a flat tensor. None if anything else refers to one, and so could change it.

    Most gradients are columns of one matrix, so there are few storages.
    """
    if {grad.layout for grad in grads} != {torch.strided}:
        return None
    addresses = private.storage_addresses(grads)
    users, memory = collections.Counter(addresses), []
    for address, grad in dict(zip(addresses, grads)).items():
        storage = grad.untyped_storage()
        # The storage object is a user too. Memory that cannot be resized belongs to NumPy or another library.
        if not storage.resizable() or private.storage_users(address) != users[address] + 1:
            return None
        memory.append(grad.new_empty(0).set_(storage))
    return memory
