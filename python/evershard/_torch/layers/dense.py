"""The ordinary parameters of a PyTorch module, on the cluster: see :mod:`evershard.torch`, which has what is here.

Not here: embeddings, and how pulls and pushes go together with autograd.
"""

from __future__ import annotations

import contextlib
import copy
from functools import cache, partial
from typing import Any, Dict, Iterable, List, Mapping, NamedTuple, Optional, Tuple

import torch
from torch import nn

from evershard._torch.compat import private
from evershard.errors import AlreadyClosed, UnknownTable
from evershard.tensor import Tensor
from evershard._torch.layers.buffers import Buffers
from evershard._torch.layers.counters import completed
from evershard._torch.layers.dense_layer import DenseLayer
from evershard._torch.grad import Request, run, Handle, NO_CONTEXT, Member, is_spawning, materializing
from evershard._torch.compat.private import eager
from evershard._torch.layers.restarts import LOADED_ROWS
from evershard._torch.layers.rows import Rows
from evershard._torch.tables import tensor_names, upload
from evershard._torch.layers.weight import TensorWeight

__all__ = ["DenseParameters"]

_DTYPES = {torch.float32: "float32", torch.float16: "float16", torch.bfloat16: "bfloat16"}


@cache
def _buffer_handle() -> Handle:
    """Stands for all buffers. Creating it on import would install the wrappers that wait for the first handle."""
    return Handle(torch.empty(0, device="cpu"), requires_grad=False)


class _Place(NamedTuple):
    """Where the module has a parameter."""

    owner: nn.Module
    name: str
    full_name: str
    #: Its number among the distinct parameters.
    number: int


class DenseParameters(Member):
    """The parameters of a module, each kept on the cluster as a tensor, so that all workers train the same ones.

    The module's trainable ``Parameter`` objects are taken out (frozen ones and empty ones stay; shared ones stay shared);
    before each use the values come from the cluster as plain tensors (:meth:`pull`), all in one round trip.
    An :class:`Optimizer` of the module, or of a model that contains it, trains them. A parameter is the
    tensor ``<name>.<its name in module.named_parameters()>``, of its own shape and dtype (``float32``, ``float16`` or
    ``bfloat16``; the servers keep ``float32``, so that small steps are not lost).

    After a push, calling one of the layers pulls first, unless :meth:`pull` has done so.

    A reader's values follow its rows. Without a worker or an :class:`Optimizer`, each call of a module
    that contains embeddings pulls first, and so does a layer that is called by itself after a lookup. With ``optimizer``,
    that applies only in eval mode or without gradients. Tensors are always read from the leaders.

    Persistent buffers, such as BatchNorm's statistics, are pulled with the parameters and written with the gradients.
    From 2^24 on, ``num_batches_tracked`` has a second tensor with the suffix ``.excess``. It stays exact up to 2^34.
    A buffer that float32 cannot hold exactly stays local, and a step that changes it raises ``RuntimeError`` unless
    `resume` or a `Run` keeps the module.

    If an ``optimizer`` is given and all tensors are still zero, the first pull publishes the module's initial values. One
    process writes them while the others wait, so this is safe on all ranks and after a restart.

    A synchronous step applies the workers' mean change of each buffer exactly once. In other jobs the last writer wins.

    Args:
        module: loses its trainable parameters to the cluster.
        cluster: an :class:`evershard.Cluster`.
        name: of the model: what its tensors' names begin with.
        optimizer: create the tensors (idempotent), as :meth:`evershard.Cluster.create_tensor`. None: they exist.
        lr: the initial rate of their group in the :class:`Optimizer`, in place of the tensors'.
        gradient_encoding: how gradients travel, as for :meth:`evershard.Tensor.with_encoding`.
        worker: as for :class:`Embedding`.

    Raises:
        ValueError: the module has no trainable parameters.
        TypeError: a parameter has another dtype than those three.

    Example::

        dense = DenseParameters(net, cluster, "net", optimizer=es.Adam(lr=1e-3))
        with job.worker(rank) as worker:
            optimizer = Optimizer(net, worker)
            ...
            loss_of(net(batch)).backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.tick()
    """

    #: Whether the module's values are older than this process's last push.
    _is_stale = True
    #: Whether the last pull was implicit, and its values have no gradient.
    _lacks_graph = False
    #: Whether a call of the whole module is running.
    _is_running = False
    #: For a reader: the layers called since the last pull, and the client's count of pulled rows after it.
    _called: frozenset = frozenset()
    _rows_pulled = 0

    def __init__(
        self,
        module: nn.Module,
        cluster: Any,
        name: str,
        *,
        optimizer: Any = None,
        lr: Optional[float] = None,
        gradient_encoding: Optional[str] = None,
        worker: Any = None,
    ):
        self.module = module
        self.cluster = cluster
        self.name = name
        self.lr = lr
        #: As for :class:`Embedding`.
        self.worker: Any = worker
        places, initial = _take_out(module)
        if not initial:
            raise ValueError("the module has no parameters to train: they are frozen, or on a cluster already")
        names = [next(place.full_name for place in places if place.number == number) for number in range(len(initial))]
        for parameter, of in zip(initial, names):
            upload.refuse_sharded(parameter, f"{name}.{of}")
            if parameter.dtype not in _DTYPES:
                raise TypeError(f"parameter {of} has dtype {parameter.dtype}: cast it to float32, float16 or bfloat16")
        stored = tensor_names(cluster, name, module, names)
        if optimizer is None:
            try:
                tensors = [cluster.tensor(of) for of in stored]
            except UnknownTable as error:
                raise UnknownTable(f"{error}: pass optimizer= to create the tensors") from None
            for tensor, parameter in zip(tensors, initial):
                if tensor.shape != tuple(parameter.shape) or tensor.dtype != _DTYPES[parameter.dtype]:
                    raise ValueError(
                        f"cannot open {tensor!r}, because the module has the shape {list(parameter.shape)} and dtype "
                        f"{parameter.dtype}: build the module that was trained, or use another name"
                    )
        else:
            tensors = cluster._create_tensors(
                [(of, p.shape, p.dtype, optimizer, None) for p, of in zip(initial, stored)]
            )
        if gradient_encoding is not None:
            tensors = [tensor.with_encoding(gradient_encoding) for tensor in tensors]
        #: By parameter name; a shared one under its first name.
        self.tensors: Dict[str, Tensor] = dict(zip(names, tensors))
        self._places = places
        self._initial = initial
        for place in places:
            # A module that is in several places has several names, and one parameter.
            private.parameters_of(place.owner).pop(place.name, None)
            setattr(place.owner, place.name, initial[place.number])
        self._creates = optimizer is not None
        self._attach()

    def _attach(self) -> None:
        self._is_prepared = False
        #: The values of the last pull, and their version counters then.
        self._loaded: Dict[int, tuple] = {}
        self.shared_buffers = Buffers(self.module, self.name)
        self._handles = [Handle(torch.empty(0, device="cpu")) for _ in self._initial]
        for handle, values in zip(self._handles, self._initial):
            handle.follow(lambda _, values=values: values)
        self._bind()
        owners: Dict[nn.Module, Dict[str, int]] = {}
        for place in self._places:
            owners.setdefault(place.owner, {})[place.name] = place.number
        self._layers = [DenseLayer(self, owner, numbers) for owner, numbers in owners.items()]
        if self.module not in owners:
            # The module may use a layer's weight without calling the layer.
            self._layers.append(DenseLayer(self, self.module, {}))

    def _bind(self) -> None:
        for key, handle in zip(self.tensors, self._handles):
            if isinstance(handle, Handle):
                handle.source = TensorWeight(self, handle, key)

    @property
    def training(self) -> bool:
        """The module's mode."""
        return self.module.training

    def _pull_if_stale(self, owner: nn.Module) -> None:
        """Called before a layer's ``forward``."""
        trains = torch.is_grad_enabled() and (self.training or self.table_optimizer is not None)
        is_reader = self._is_only_read(trains)
        try:
            if self._is_stale or (self._lacks_graph and trains):
                self.pull()
                self._lacks_graph = not trains
            elif is_reader and self._lags_rows(owner):
                self._refresh(trains)
        except AlreadyClosed:
            return
        if is_reader:
            self._called |= {owner}
            self._is_running |= owner is self.module

    def _is_only_read(self, trains: bool) -> bool:
        is_trained = self.table_optimizer is not None or self.worker is not None
        return not (is_trained or (trains and self._creates))

    def _lags_rows(self, owner: nn.Module) -> bool:
        """Whether a call of this layer may meet rows that are newer than the values."""
        if self._is_running and owner is not self.module:
            return False
        if self._rows_pulled != self.cluster.stats()["rows_pulled"]:
            return True
        # The lookups of a new pass may come after the layer.
        is_new_pass = owner is self.module or owner in self._called
        return is_new_pass and any(isinstance(module, Rows) for module in self.module.modules())

    def _refresh(self, trains: bool) -> None:
        """Pulls. Values that have a graph get one again, because a first step may still follow."""
        has_graph = any(values is not None and values.requires_grad for values, _ in self._loaded.values())
        with torch.inference_mode(False) if has_graph else contextlib.nullcontext():
            with torch.set_grad_enabled(has_graph or trains):
                self._pull(has_graph or trains)
        self._lacks_graph = not (has_graph or trains)

    @property
    def numel(self) -> int:
        """Values on the cluster."""
        return sum(tensor.size for tensor in self.tensors.values())

    def initialize(self) -> None:
        """Publishes the values that the module was constructed with. Overwrites what is there: call it in one worker."""
        self.prepare_tensors(overwrite=True)

    @eager
    def pull(self) -> None:
        """Loads the values now on the cluster into the module."""
        self._pull(self.module.training)

    def _pull(self, is_training: bool) -> None:
        plans = self._plans()
        run(plans, [is_training] * len(plans))
        self._called, self._rows_pulled = frozenset(), self.cluster.stats()["rows_pulled"]

    def state_dict(self) -> Dict[str, torch.Tensor]:
        """A copy of the parameters and buffers on the cluster, by name; fits the module as it was before."""
        self.prepare_tensors()
        buffers = self.shared_buffers
        pulled = [torch.from_numpy(p) for p in self.cluster.pull_many([*self.tensors.values(), *buffers.tensors.values()])]
        state = {p.full_name: pulled[p.number].to(self._initial[p.number].dtype, copy=True) for p in self._places}
        for (name, tensor), values in zip(buffers.tensors.items(), pulled[len(self.tensors) :]):
            state[name] = buffers.cast(name, completed(tensor, values))
        return state

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the parameters and buffers on the cluster, and pulls them. Optimizer state is kept."""
        self.prepare_tensors()
        tensors = {**self.tensors, **self.shared_buffers.tensors}
        for name, tensor in tensors.items():
            if name not in state or tuple(state[name].shape) != tensor.shape:
                raise ValueError(f"the state needs {name!r} with the shape {list(tensor.shape)}")
        for name, tensor in self.tensors.items():
            tensor.assign(state[name])
        for name in self.shared_buffers.tensors:
            for tensor, values in self.shared_buffers.stored(name, torch.as_tensor(state[name])):
                tensor.assign(values)
        self.rows_begin_with = LOADED_ROWS
        self.step_refusal = None
        self._loaded = {}
        self.pull()

    def prepare_tensors(self, overwrite: bool = False) -> None:
        """Opens the buffers' tensors and publishes initial values, on first use."""
        if self._is_prepared and not overwrite:
            return
        tensors, buffers = list(self.tensors.values()), self.shared_buffers
        buffers.open(self.cluster, create=self._creates or overwrite)
        if self._creates or overwrite:
            parts = [part for name in buffers.tensors for part in buffers.stored(name, self.module.get_buffer(name))]
            upload.upload_tensors([tensor for tensor, _ in parts], [values for _, values in parts], overwrite)
            upload.upload_tensors(tensors, self._initial, overwrite)
        elif not upload.are_initialized(tensors, self._initial):
            raise RuntimeError(f"all weights of {self.name!r} are zero: call initialize() in one process first")
        self._is_prepared = True

    def _plans(self) -> List[Request]:
        self.prepare_tensors()
        plans = [Request(self, h, t, None, self.lr, partial(self._load, n), operands=()) for n, (t, h) in enumerate(self.cluster_weights())]
        for name, tensor in self.shared_buffers.excess.items():
            keep = partial(self.shared_buffers.pulled_excess.__setitem__, name)
            plans.append(Request(self, _buffer_handle(), tensor, None, None, keep))
        for name, tensor in self.shared_buffers.tensors.items():
            load = partial(self.shared_buffers.load, name, self.worker, self.shared_buffers.version)
            plans.append(Request(self, _buffer_handle(), tensor, None, None, load))
        return plans

    def _load(self, number: int, values: torch.Tensor) -> None:
        previous, version = self._loaded.get(number, (None, 0))
        if previous is not None and private.version_of(previous) != version:
            raise RuntimeError(
                f"this pull would discard a write to a parameter of {self.name!r}: use DenseParameters.load_state_dict()"
            )
        self._is_stale = self._lacks_graph = False
        for place in self._places:
            if place.number == number:
                values = values.to(getattr(place.owner, place.name))
                setattr(place.owner, place.name, values)
        self._loaded[number] = (None, 0) if values.is_inference() else (values, private.version_of(values))

    def _reopen(self, numbers: Iterable[int]) -> None:
        """Looks up these parameters and all buffers by name again, since ``restore(tables=...)`` replaces them."""
        entries = list(self.tensors.items())
        for name, tensor in (entries[number] for number in numbers):
            self.tensors[name] = self.cluster.tensor(tensor.name).with_encoding(tensor.encoding)
        self._is_prepared = False

    def reopen_tables(self) -> None:
        self._reopen(range(len(self.tensors)))
        self._is_stale = True

    def cluster_weights(self) -> List[Tuple[Tensor, Handle]]:
        return list(zip(self.tensors.values(), self._handles))

    def list_handles(self) -> None:
        for layer in self._layers:
            private.parameters_of(layer.owner).update(layer.handles)

    def after_table_push(self, worker: Any) -> None:
        self._is_stale = True
        self.shared_buffers.publish(worker)
        super().after_table_push(worker)

    def __getstate__(self) -> Dict[str, Any]:
        if not (materializing.get() or is_spawning()):
            raise TypeError("a model with DenseParameters cannot be copied or pickled: use evershard.torch.materialize(model)")
        return {**vars(self), **NO_CONTEXT, "_loaded": {}, "_called": frozenset(), "_is_running": False}

    def __setstate__(self, state: Dict[str, Any]) -> None:
        vars(self).update(state, _is_stale=True, _loaded={})
        self._bind()

    def __deepcopy__(self, memo: Dict[int, Any]) -> "DenseParameters":
        # PyTorch refuses to copy tensors that have a graph. A layer's hooks lead here before its values are copied.
        for place in self._places:
            values = getattr(place.owner, place.name)
            memo.setdefault(id(values), values.detach().clone())
        clone = memo[id(self)] = object.__new__(type(self))
        clone.__setstate__(copy.deepcopy(self.__getstate__(), memo))
        return clone


def _take_out(module: nn.Module) -> Tuple[List[_Place], List[torch.Tensor]]:
    """The places of the module's trainable parameters, and the distinct ones' values."""
    places: List[_Place] = []
    values: List[torch.Tensor] = []
    seen: Dict[int, int] = {}
    for prefix, owner in module.named_modules(remove_duplicate=False):
        for name, parameter in private.parameters_of(owner).items():
            if parameter is None or isinstance(parameter, Handle) or not parameter.requires_grad or not parameter.numel():
                continue
            # A parameter that two modules share (tied weights) stays one: its gradients are summed.
            number = seen.setdefault(id(parameter), len(values))
            if number == len(values):
                values.append(parameter.detach().clone())
            places.append(_Place(owner, name, f"{prefix}.{name}" if prefix else name, number))
    return places, values
