"""What the modules of :mod:`evershard.torch` have in common: a table, and ids to distinct rows of it.

Not here: pulling and pushing (exchange.py).
"""

from __future__ import annotations

import contextlib
import secrets
from functools import partial
from typing import Any, Callable, Dict, List, Optional, Tuple

import numpy as np
import torch
from torch import fx, nn

from evershard import _id_types
from evershard._torch.compat import private
from evershard._torch.layers import copies, in_place, state as torch_state
from evershard.definitions import FTRL, Normal
from evershard.errors import Conflict, InvalidArgument, UnknownTable
from evershard.table import _checked_bound
from evershard._torch.grad import Request, Handle, NO_CONTEXT, Member, is_spawning
from evershard._torch.device import download, Distinct, Placement, Pooling
from evershard._torch.tables import keyed_rows, plain_integer, upload, uploaded
from evershard._torch.layers.weight import TableWeight
from evershard.job import fenced_writes, require_current, step_of

__all__ = ["Rows", "ids_of"]

#: Options of PyTorch's embeddings, with their defaults.
OPTIONS = {"max_norm": None, "norm_type": 2.0, "scale_grad_by_freq": False, "sparse": False}
_NO_TRACING = "a model with weights on the cluster cannot be traced, scripted or exported: use evershard.torch.materialize(model)"
_NO_WEIGHT = "this module has no weight until convert() or an evershard.torch.Optimizer has seen it: use module(ids) or module.table"
_REPLACED = (
    "the weight of a module on the cluster cannot be replaced, pruned, parametrized or sharded: load new values with "
    "module.load_state_dict({'weight': values}), pass it to fully_shard() in ignored_params, use evershard.torch.materialize(model), or keep the module local with convert(exclude=...)"
)


def find_table(table, cluster, dim, optimizer, initializer):
    """The table given, or the one of that name: created when an optimizer is given, else looked up."""
    if isinstance(table, str):
        if cluster is None:
            raise ValueError(f"cannot open table {table!r} by name without cluster=: pass it, or an evershard.Table")
        if optimizer is None:
            try:
                table = cluster.table(table)
            except UnknownTable as error:
                raise UnknownTable(f"{error}: pass optimizer= to create it") from None
        else:
            if dim is None:
                raise ValueError(f"creating table {table!r} needs embedding_dim")
            table = _create(cluster, table, dim, optimizer, initializer)
    elif optimizer is not None or initializer is not None:
        raise ValueError("optimizer= and initializer= do not apply to an open Table: omit them, or pass its name")
    if dim is not None and dim != table.dim:
        raise ValueError(f"embedding_dim is {dim}, but table {table.name!r} has dim {table.dim}")
    return table


def _create(cluster: Any, name: str, dim: int, optimizer: Any, initializer: Any) -> Any:
    """Without an initializer, a new table gets PyTorch's distribution. An existing one may start from zeros."""
    create = partial(cluster.create_table, name, dim, optimizer, id_dtype="int64")
    if initializer is None and not isinstance(optimizer, FTRL):
        try:
            return create(Normal(std=1.0))
        except Conflict as conflict:
            with contextlib.suppress(Conflict):
                return create()
            raise conflict from None
    return create(initializer)


def check_consistency(consistency: str, max_staleness_ms: Optional[int]) -> None:
    """Raises what a pull with these arguments would."""
    if consistency not in ("leader", "linearizable", "bounded", "any"):
        raise InvalidArgument(f"consistency must be 'leader', 'linearizable', 'bounded' or 'any', not {consistency!r}")
    _checked_bound(consistency, max_staleness_ms)


def ids_of(ids: Any) -> Tuple[np.ndarray, Tuple[int, ...]]:
    """Ids as ``int64[n]`` (a u64 id keeps its bits) and their shape."""
    if type(ids) is torch.Tensor and ids.dtype is torch.int64 and ids.is_cpu and not private.is_tracing():
        array = ids.numpy()
        return array.ravel(), array.shape
    if torch.jit.is_tracing() or isinstance(ids, fx.Proxy) or type(ids).__name__ in ("FakeTensor", "FunctionalTensor"):
        raise RuntimeError(_NO_TRACING)
    array = download([ids])[0].detach().numpy() if isinstance(ids, torch.Tensor) else np.asarray(ids)
    if array.dtype.kind not in "iu" and array.size:
        raise TypeError(f"ids must be integers, not {array.dtype}")
    if array.dtype == np.uint64:
        return np.ascontiguousarray(array).view(np.int64).reshape(-1), array.shape
    return np.ascontiguousarray(array, np.int64).reshape(-1), array.shape


class Rows(Member, private.OwnWeights):
    """What `Embedding` and `EmbeddingBag` share: a table, and ids to distinct rows."""

    #: Made from a module or the weights of PyTorch: id tensors must be int32 or int64, unless any id is valid.
    is_from_pytorch = False
    #: The arguments of `convert`, if they make rows come and go.
    dynamic_rows: Any = None
    #: Whether ``state_dict()`` has the rows themselves.
    saves_rows = False
    #: Whether this process has held all rows, so that an exported model can have them whatever their size.
    was_in_memory = False
    has_bags = False
    consistency = "leader"
    max_staleness_ms: Optional[int] = None
    weight_handle: Handle
    max_norm: Optional[float]
    norm_type: float
    scale_grad_by_freq: bool

    def __init__(
        self, num_embeddings, embedding_dim, padding_idx, table, cluster, optimizer, initializer, lr, encoding,
        device=None, dtype=torch.float32, **options,
    ):
        super().__init__()
        num_embeddings, padding_idx = plain_integer(num_embeddings), plain_integer(padding_idx)
        if num_embeddings is not None and num_embeddings < 0:
            raise ValueError(f"num_embeddings must be at least 0, or None for any id, not {num_embeddings}")
        if None not in (padding_idx, num_embeddings) and not -num_embeddings <= padding_idx < num_embeddings:
            raise ValueError(f"padding_idx {padding_idx} must be within num_embeddings {num_embeddings}")
        vars(self).update(OPTIONS, **options, weight_handle=Handle(torch.empty(0, device="cpu")))
        check_consistency(self.consistency, self.max_staleness_ms)
        self.weight_handle.source = TableWeight(self, self.weight_handle)
        self.to(device=device, dtype=dtype or torch.float32)
        #: The :class:`evershard.Table` that it reads.
        self.table = find_table(table, cluster, embedding_dim, optimizer, initializer)
        if encoding is not None:
            self.table = self.table.with_encoding(encoding)
        self.declare_signed_ids()
        self.num_embeddings = num_embeddings
        self.embedding_dim = self.table.dim
        if padding_idx is not None and padding_idx < 0 and num_embeddings is not None:
            padding_idx += num_embeddings
        if padding_idx is not None and padding_idx >= 1 << 63:
            # As `ids_of` gives it.
            padding_idx = int(padding_idx) - (1 << 64)
        self.padding_idx = padding_idx
        self.lr = lr
        #: The :class:`evershard.Worker` whose steps the gradients are part of; None: each push counts by itself.
        self.worker: Any = None
        self.state_origins = (secrets.randbits(62),)
        self.has_other_rows = optimizer is not None and self.table.size() > 0

    @classmethod
    def from_pretrained(
        cls, embeddings: torch.Tensor, freeze: bool = True, *, table: Any, cluster: Any = None, optimizer: Any = None,
        if_exists: Optional[str] = None, **options: Any,
    ) -> Any:
        """As in PyTorch; `options` go to the constructor.

        If the table has other rows already, this raises `Conflict`, or keeps them with ``if_exists="resume"``.
        """
        if if_exists not in (None, "resume"):
            raise ValueError(f"if_exists must be None or 'resume', not {if_exists!r}")
        if embeddings.dim() != 2 or not embeddings.numel():
            raise ValueError(f"embeddings must have the shape [rows, dim], not {list(embeddings.shape)}")
        rows, dim = embeddings.shape
        if freeze and optimizer is None and isinstance(table, str) and cluster is not None and table not in cluster.tables():
            cluster.create_table(table, dim, id_dtype="int64")
        table = find_table(table, cluster, dim, optimizer, options.pop("initializer", None))
        (known,) = uploaded.counts_of([table], is_writer=True)
        if known < rows:
            upload.upload_rows([upload.Upload(table, embeddings[known:], known)])
            uploaded.record([(table, rows)])
        sample = np.linspace(0, rows - 1, min(rows, 1024), dtype=np.int64)
        has_other_rows = not np.array_equal(table.pull(sample), upload.as_stored(table, embeddings.detach()[sample]))
        if has_other_rows and if_exists is None:
            raise Conflict(
                f"table {table.name!r} has other rows than the pretrained ones: pass if_exists='resume' to keep them, "
                "or use another table"
            )
        module = cls(rows, dim, table=table, **{"device": embeddings.device, "dtype": embeddings.dtype, **options})
        module.is_from_pytorch = module.was_in_memory = True
        module.saves_rows = module.weight_handle.source.fits
        module.has_other_rows = has_other_rows
        module.list_handles()
        return module.requires_grad_(not freeze)

    def normalize_sizes(self) -> None:
        """For a module of PyTorch or from a pickle, whose sizes may be NumPy or tensor integers."""
        for name in ("num_embeddings", "embedding_dim", "padding_idx"):
            vars(self)[name] = plain_integer(vars(self).get(name))

    def declare_signed_ids(self) -> None:
        """Keeps this client's writes from making the table's ids unsigned."""
        _id_types.of(self.table.cluster).of_modules.add(self.table.name)

    def stores_padding(self) -> bool:
        """Whether the padding row is read from the table. Otherwise it is zeros."""
        return self.is_from_pytorch and self.dynamic_rows is None

    def cluster_weights(self) -> List[Tuple[Any, Handle]]:
        return [(self.table, self.weight_handle)]

    def list_handles(self) -> None:
        """Adds the handle to ``parameters()``. Until then the module has none, and saved optimizer states fit."""
        private.parameters_of(self)["weight"] = self.weight_handle
        self.lists_handles = True
        self.declare_signed_ids()

    def reopen_tables(self) -> None:
        """Looks up the table by name again, since ``restore(tables=...)`` replaces it."""
        current = self.table.cluster.table(self.table.name)
        if current.number != self.table.number:
            self.table = current.with_encoding(self.table.encoding)

    def __getattr__(self, name: str) -> Any:
        if name == "weight" and name not in private.parameters_of(self):
            raise AttributeError(_NO_WEIGHT)
        return super().__getattr__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "weight" and self.lists_handles and value is not self.weight_handle:
            raise AttributeError(_REPLACED)
        super().__setattr__(name, value)

    def _convert_weights(self, inherited: Any, fn: Any, *args: Any, **kwargs: Any) -> Any:
        self.weight_handle.follow(fn)
        if private.parameters_of(self).get("weight") is not self.weight_handle:
            return inherited(fn, *args, **kwargs)
        private.parameters_of(self)["weight"] = None
        try:
            return inherited(fn, *args, **kwargs)
        finally:
            self.list_handles()

    def __prepare_scriptable__(self) -> Any:
        raise RuntimeError(_NO_TRACING)

    def read_terms(self) -> Optional[Dict[str, Any]]:
        if self.consistency == "leader":
            return None
        return {"consistency": self.consistency, "max_staleness_ms": self.max_staleness_ms}

    def pools_natively(self) -> bool:
        like = self.weight_handle.like
        is_plain = self.max_norm is None and not self.scale_grad_by_freq
        return is_plain and like.dtype is torch.float32 and like.is_cpu

    def placement(self) -> Optional[Placement]:
        """None unless a run trains the rows on the module's accelerator."""
        like = self.weight_handle.like
        if self.weight_handle.rows_device != like.device or self.max_norm is not None:
            return None
        is_direct = not (self.has_bags or self.scale_grad_by_freq)
        return Placement(like.device, like.dtype if is_direct else torch.float32, is_direct)

    def _request(self, found: Distinct, compute: Callable[..., torch.Tensor], layout: Optional[tuple], *arrays: np.ndarray) -> Request:
        """`compute` takes the indices, the weight, the padding index and the `arrays` as tensors on the weight's device.

        `layout` has the arguments of an equivalent `Pooling`.
        """
        self._check_id_range(found)
        self._check_handle()
        return self._unchecked_request(found, compute, layout, *arrays)

    def _check_id_range(self, found: Distinct) -> None:
        signed, limit = found.ids.view(np.int64), self.num_embeddings
        if limit is not None and len(signed) and (signed.item(0) < 0 or signed.item(-1) >= limit):
            raise IndexError(f"id out of range for {limit} embeddings: {signed[(signed < 0) | (signed >= limit)][0]}")

    def _check_handle(self) -> None:
        if self.lists_handles and private.parameters_of(self).get("weight") is not self.weight_handle:
            raise RuntimeError(_REPLACED)
        if in_place.unloaded:
            in_place.require_loaded(self.table.name)

    def _request_terms(self) -> tuple:
        """What `_check_id_range` and `_unchecked_request` read, of all that a program can change."""
        return self.table, self.lr, self.num_embeddings, self.pools_natively() or self.placement()

    def _unchecked_request(self, found: Distinct, compute: Callable[..., torch.Tensor], layout: Optional[tuple], *arrays: np.ndarray) -> Request:
        distinct, padding = found.ids, found.padding

        def finish(rows: torch.Tensor, indices: torch.Tensor, *others: torch.Tensor) -> torch.Tensor:
            if padding == len(distinct):
                rows = torch.cat([rows, rows.new_zeros(1, self.embedding_dim)])
            return compute(indices, rows.to(self.weight_handle.like), padding, *others)

        pooling = Pooling(found, *layout) if layout is not None and (found.is_direct or self.pools_natively()) else None
        adjust = None if self.max_norm is None else partial(self._renormalize, distinct, self.max_norm)
        stored_padding = padding if padding is not None and self.stores_padding() else None
        return Request(self, self.weight_handle, self.table, distinct, self.lr, finish, stored_padding, found, pooling, (found.inverse, *arrays), adjust)

    def _renormalize(self, ids: np.ndarray, max_norm: float, rows: torch.Tensor, is_trained: bool) -> None:
        """Applies ``max_norm`` to the rows, and in training also to the table."""
        if is_trained:
            worker = self.worker
            if worker is not None and not step_of(worker).is_summed:
                raise ValueError("max_norm would overwrite other workers' updates: use staleness=0, or normalize the output")
            # Rows that were pulled early may be too old to be written back.
            current, exists = self.table.pull(ids, return_exists=True)
            rows.data.copy_(torch.from_numpy(current))
        before = rows.data.clone()
        torch.embedding_renorm_(rows.data, torch.arange(len(rows), device="cpu"), max_norm, self.norm_type)
        changed = (rows.data != before).any(1)
        if is_trained and any(self.table.cluster._catalog.get(self.table.name).layout[2:3]):
            # An assignment would bypass the table's admission rule.
            changed &= torch.from_numpy(exists)
        if is_trained and changed.any():
            if worker is not None:
                require_current(worker)
            with fenced_writes(worker):
                self.table.assign(ids[changed.numpy()], rows.data[changed])

    def get_extra_state(self) -> Any:
        """For ``state_dict()``: which table the weights are in."""
        return torch_state.describe(self)

    def set_extra_state(self, state: Any) -> None:
        """For ``load_state_dict()``: reopens the table that was saved, and restores its rows.

        Raises:
            ValueError: it is another table, one of another dim, or this client dropped it and it is empty.
        """
        if state is not self:
            torch_state.load(self, None, state)

    def _save_weights(self, inherited: Any, destination: Any, prefix: str, keep_vars: bool) -> None:
        inherited(destination, prefix, keep_vars)
        if self.lists_handles:
            destination.pop(prefix + "weight", None)
        if not keep_vars:
            torch_state.save(self, destination, prefix)

    def _load_weights(self, inherited: Any, state: Any, prefix: str, *rest: Any) -> None:
        state, shape = dict(state), (self.num_embeddings, self.embedding_dim)
        # PyTorch would run the hooks later, after the rows have been loaded.
        hooks = private.swap_load_hooks(self, {})
        if self.lists_handles:
            private.parameters_of(self)["weight"] = None
        try:
            for hook in hooks.values():
                hook(state, prefix, *rest)
            weight, saved = state.pop(prefix + "weight", None), state.get(prefix + "_extra_state")
            if weight is not None and not isinstance(weight, copies.Unsaved):
                upload.refuse_sharded(weight, self.table.name)
                if tuple(weight.shape) != shape:
                    raise RuntimeError(f"size mismatch for {prefix}weight: the state has {tuple(weight.shape)}, the module {shape}")
            elif self.num_embeddings is None and (found := keyed_rows.in_state(state, prefix, self.embedding_dim)):
                weight = found
                for key in keyed_rows.KEYS:
                    del state[prefix + key]
            if weight is not None or saved is not None:
                _, _, missing_keys, *_ = rest
                if not torch_state.load(self, weight, saved):
                    missing_keys.append(prefix + "weight")
                # Leaves nothing for `set_extra_state` to do.
                state[prefix + "_extra_state"] = self
            inherited(state, prefix, *rest)
        finally:
            private.swap_load_hooks(self, hooks)
            if self.lists_handles:
                self.list_handles()

    def __getstate__(self) -> Dict[str, Any]:
        return {**vars(self), **NO_CONTEXT, **private.NOT_COMPILED}

    def __reduce_ex__(self, protocol: Any) -> Any:
        if is_spawning():
            return super().__reduce_ex__(protocol)
        state = copies.without_cluster(self.__getstate__())
        state = private.with_parameter(state, "weight", self.weight_handle)
        return copies.reduce_to(self, self._class_of_copy(), state, protocol)

    def _class_of_copy(self) -> type:
        if "plain_class" in vars(type(self)):
            return self.plain_class
        if type(self).forward is not type(self)._lookup:
            raise ValueError(
                f"the module of table {self.table.name!r} has a custom forward, so PyTorch has no equivalent: read its "
                "rows with table.export()"
            )
        return nn.EmbeddingBag if self.has_bags else nn.Embedding

    def __copy__(self) -> Any:
        clone = object.__new__(type(self))
        vars(clone).update(vars(self))
        return clone

    def __setstate__(self, state: Dict[str, Any]) -> None:
        super().__setstate__(state)
        vars(self).pop("_copying", None)
        self.normalize_sizes()
        self.declare_signed_ids()
        self.lists_handles = private.parameters_of(self).get("weight") is self.weight_handle
        self.weight_handle.source, self.weight_handle.is_copy = TableWeight(self, self.weight_handle), True

    def extra_repr(self) -> str:
        padding = "" if self.padding_idx is None else f", padding_idx={self.padding_idx}"
        return f"{self.num_embeddings or 'any id'}, {self.embedding_dim}, table={self.table.name!r}{padding}"
