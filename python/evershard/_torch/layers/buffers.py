"""Keeps the persistent buffers of a `DenseParameters` module, such as BatchNorm's statistics, on the cluster.

Changed buffers are written with the gradients. In a synchronous (BSP) step each worker pushes its change to
a tensor with plain SGD at rate 1, so the step applies the workers' mean change exactly once. In all other
modes the last writer wins.

A buffer that float32 cannot hold exactly stays local. It may change only if `resume` or a `Run` keeps the module.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from evershard._torch.compat import private
from evershard._torch.layers import counters
from evershard._torch.tables import tensor_names
from evershard.definitions import SGD
from evershard.errors import StateWarning, UnknownTable
from evershard.job import step_of

TAKEN_BUFFERS = "_cluster_buffers"


class Buffers:
    """The buffers of one module. A buffer is the float32 tensor ``<prefix>.<buffer name>``."""

    #: Whether the module is part of a job's local state.
    is_kept = False
    #: The buffers that did not fit at first: each tensor, its version, and a copy.
    _local: Mapping[str, tuple[torch.Tensor, int, torch.Tensor]] = {}

    def __init__(self, module: nn.Module, prefix: str):
        self.module = module
        self.prefix = prefix
        self.tensors: dict[str, Any] = {}
        self.names: list[str] = []
        #: The second tensors of large counters, and their values in the current pull.
        self.excess: dict[str, Any] = {}
        self.pulled_excess: dict[str, torch.Tensor] = {}
        #: The last value pulled, and the value from which the next change is measured.
        self._pulled: dict[str, torch.Tensor] = {}
        self._base: dict[str, torch.Tensor] = {}
        #: Counts the calls of `publish`. Values that were prefetched before the last one are outdated.
        self.version = 0
        self._incarnation: tuple | None = None
        for name, buffer in module.named_buffers():
            path, _, attribute = name.rpartition(".")
            owner = module.get_submodule(path)
            # Of several DenseParameters over one module, the first takes the buffers.
            taken = vars(owner).setdefault(TAKEN_BUFFERS, [])
            is_free = attribute not in (*taken, *private.unsaved_buffers_of(owner))
            if not is_free or not buffer.numel():
                continue
            taken.append(attribute)
            if self._fits(name, buffer):
                self.names.append(name)
                continue
            self._local = {**self._local, name: (buffer, _version(buffer), buffer.detach().clone())}
            warnings.warn(
                f"buffer {prefix}.{name} does not fit a finite float32 tensor, so each process has its own: if it is "
                "a constant, register it with persistent=False",
                StateWarning,
                stacklevel=4,
            )

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, excess={}, pulled_excess={})

    def open(self, cluster: Any, create: bool) -> None:
        """Finds or creates the tensors."""
        stored = tensor_names(cluster, self.prefix, self.module, self.names)
        shapes = {of: self.module.get_buffer(name).shape for of, name in zip(stored, self.names)}
        try:
            tensors = [
                cluster.create_tensor(name, shape, optimizer=SGD(lr=1.0)) if create else cluster.tensor(name)
                for name, shape in shapes.items()
            ]
        except UnknownTable as error:
            raise UnknownTable(
                f"{error}, so the buffers of {self.prefix!r} would be untrained: store this module's values with "
                "DenseParameters(optimizer=...), or register a constant with persistent=False"
            ) from None
        self.tensors, self.excess = dict(zip(self.names, tensors)), {}

    def copy(self) -> dict[str, torch.Tensor]:
        return {name: self.module.get_buffer(name).clone() for name in self.names}

    def undo_load(self, before: dict[str, torch.Tensor]) -> None:
        """Follows the load of a local state. The cluster has the values that fit, and a change would be pushed."""
        for name, values in before.items():
            buffer = self.module.get_buffer(name)
            if buffer.shape == values.shape and self._fits(name, buffer):
                buffer.copy_(values)

    def stored(self, name: str, values: torch.Tensor) -> list[tuple[Any, torch.Tensor]]:
        """The tensors that hold a buffer with these values, and the part of each."""
        tensor = self.tensors[name]
        if not counters.is_counter(name, values) or (name not in self.excess and float(values) < counters.LIMIT):
            return [(tensor, values)]
        if name not in self.excess:
            of, shape = tensor.name + counters.SUFFIX, (counters.ELEMENTS,)
            self.excess[name] = tensor.cluster.create_tensor(of, shape, optimizer=SGD(lr=1.0))
        return list(zip((tensor, self.excess[name]), counters.split(values)))

    def cast(self, name: str, values: torch.Tensor) -> torch.Tensor:
        """Pulled values in the buffer's dtype."""
        buffer = self.module.get_buffer(name)
        return (values if buffer.is_floating_point() else values.round()).to(buffer.dtype)

    def load(self, name: str, worker: Any, version: int, values: torch.Tensor) -> None:
        """Takes pulled values if they are new, so that changes of an unfinished step survive a pull."""
        excess = self.pulled_excess.pop(name, None)
        if version != self.version or not self._fits(name, self.module.get_buffer(name)):
            return
        if excess is None and (found := counters.find_excess(self.tensors[name], values)) is not None:
            self.excess[name], excess = found, found.pull()
        if excess is not None and float(values) >= counters.LIMIT:
            values = counters.join(values, excess)
        incarnation = None if worker is None else (worker.job.name, worker.epoch)
        if incarnation != self._incarnation:
            self._incarnation, self._pulled = incarnation, {}
        if name not in self._pulled or not torch.equal(self._pulled[name].to(values.dtype), values):
            self._pulled[name] = self._base[name] = values
            self.module.get_buffer(name).data.copy_(self.cast(name, values))

    def publish(self, worker: Any) -> None:
        """Writes the buffers that changed."""
        self.version += 1
        if self._local and not self.is_kept:
            self._require_constants()
        changes = []
        for name, base in self._base.items():
            buffer = self.module.get_buffer(name).detach().cpu()
            if torch.equal(buffer, self.cast(name, base)):
                continue
            if not self._fits(name, buffer):
                self._leave_local(name, buffer)
                continue
            is_large = counters.is_counter(name, buffer) and float(buffer) >= counters.LIMIT
            values = self._base[name] = buffer.to(torch.float64 if is_large else torch.float32, copy=True)
            parts = self.stored(name, values)
            if worker is not None and step_of(worker).is_summed:
                divisor = 1 if step_of(worker).is_mean else worker.job.workers
                changes += [(to, (old - new) / divisor) for (to, new), (_, old) in zip(parts, self.stored(name, base))]
            else:
                for tensor, part in parts:
                    tensor.assign(part)
                self._pulled[name] = values
        if changes:
            worker.push_many_async(changes)

    def _require_constants(self) -> None:
        for name, (tensor, version, first) in self._local.items():
            buffer = self.module.get_buffer(name)
            if buffer is tensor and _version(buffer) == version:
                continue
            # ``Module.to()`` replaces a buffer.
            if buffer.shape != first.shape or not torch.allclose(_dense(buffer), _dense(first.to(buffer)), 0, 0, True):
                raise self._unstorable(name)
            self._local = {**self._local, name: (buffer, _version(buffer), first)}

    def _leave_local(self, name: str, buffer: torch.Tensor) -> None:
        """A batch that the loop has skipped can leave NaN in BatchNorm's statistics, which training does not read."""
        if not buffer.isfinite().all():
            warnings.warn(
                f"buffer {self.prefix}.{name} is not finite, so the cluster keeps its last finite values: reset it",
                StateWarning,
                stacklevel=1,
            )
        elif not self.is_kept:
            raise self._unstorable(name)

    def _unstorable(self, name: str) -> RuntimeError:
        return RuntimeError(
            f"buffer {self.prefix}.{name} has changed, and does not fit a finite float32 tensor of fixed shape, so "
            "readers and restarts would lack its values: pass the model to resume(), or register the buffer with "
            "persistent=False and save it yourself"
        )

    def _fits(self, name: str, buffer: torch.Tensor) -> bool:
        has_shape = name not in self.tensors or self.tensors[name].shape == buffer.shape
        if has_shape and counters.is_counter(name, buffer) and 0 <= int(buffer) <= counters.LIMIT * counters.ELEMENTS:
            return True
        if has_shape and buffer.layout == torch.strided and not buffer.is_complex():
            values = buffer.float()
            if buffer.is_meta or (values.isfinite().all() and torch.equal(values.to(buffer.dtype), buffer)):
                return True
        return False


def _version(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else int(private.version_of(tensor))


def _dense(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if tensor.layout == torch.strided else tensor.to_dense()
