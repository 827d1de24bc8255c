"""`Embedding`, `EmbeddingBag` and `EmbeddingGroup`: from a module's arguments to requests for rows."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from evershard._torch.compat import private
from evershard._torch.compat.private import eager
from evershard._torch.device import Distinct, download
from evershard._torch.grad import NO_CONTEXT, Accumulating, Request, pull, run
from evershard._torch.layers.dense import DenseParameters
from evershard._torch.layers.lookahead import lookup, on_device, take_prepared
from evershard._torch.layers.rows import Rows, ids_of
from evershard._torch.pull import Prefetched, ahead
from evershard.timing import OTHER, Span

_ID_DTYPES = (torch.int64, torch.int32)


class _InvalidOffsets(ValueError, RuntimeError):
    """PyTorch raises either of the two, depending on the mistake."""


def arguments_of(value: Any, is_bag: bool) -> tuple:
    """A group's input as a member's arguments. A ``DataLoader`` turns a tuple into a list of tensors."""
    if isinstance(value, list) and value and isinstance(value[0], torch.Tensor) and value[0].dim():
        has_weights = len(value) == 3 and (value[2] is None or _is_floating(value[2]))
        if (len(value) == 1 and (not is_bag or value[0].dim() == 2)) or (
            is_bag and (len(value) == 2 or has_weights)
        ):
            return tuple(value)
    return value if isinstance(value, tuple) else (value,)


def _is_floating(values: Any) -> bool:
    return (values if isinstance(values, torch.Tensor) else torch.as_tensor(values, device="cpu")).is_floating_point()


def _embed(module: Any, shape: tuple, indices: torch.Tensor, weight: torch.Tensor, padding: int | None) -> torch.Tensor:
    return functional.embedding(indices.view(shape), weight, padding, scale_grad_by_freq=module.scale_grad_by_freq)


class Embedding(Rows):
    """``torch.nn.Embedding`` over a table of the cluster: ids of any shape ``S`` to ``float32[*S, dim]``.

    Until `convert` or an `Optimizer` has seen this module, it has no ``weight`` and loads no plain state. Its state is
    a dict that safetensors rejects, which `include_tables` turns into a tensor that refers to the rows.

    Args:
        num_embeddings: ids must be below this (``IndexError``); None: any 64-bit id is valid.
        embedding_dim: must be the table's dim when given; needed when the table is created here.
        padding_idx: this id reads as zeros and gets no gradient; the servers never see it.
        table: an :class:`evershard.Table`, or the name of one in ``cluster``.
        cluster: an :class:`evershard.Cluster`, for a table given by name.
        optimizer, initializer: create the table (idempotent), as :meth:`evershard.Cluster.create_table`.
        lr: learning rate of every push, in place of the table's; may be changed between steps.
        gradient_encoding: as for :meth:`evershard.Table.with_encoding`; the table handle's by default.
        max_norm, norm_type, scale_grad_by_freq: as in PyTorch.
        sparse: has no effect, because only the rows that were used are ever updated.
        device, dtype: of the output; ``to()`` changes them. They do not affect how the table stores rows.
        consistency, max_staleness_ms: of the lookups, as for :meth:`evershard.Table.pull`. With another level than
            ``"leader"``, each lookup is a round trip of its own, which a pipeline does not start early. In a job,
            ``"bounded"`` and ``"any"`` need ``staleness=None``. Operations on ``weight`` read from leaders.
    """

    def __init__(
        self,
        num_embeddings: int | None = None,
        embedding_dim: int | None = None,
        padding_idx: int | None = None,
        *,
        table: Any,
        cluster: Any = None,
        optimizer: Any = None,
        initializer: Any = None,
        lr: float | None = None,
        gradient_encoding: str | None = None,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        sparse: bool = False,
        device: Any = None,
        dtype: torch.dtype | None = None,
        consistency: str = "leader",
        max_staleness_ms: int | None = None,
    ):
        super().__init__(
            num_embeddings,
            embedding_dim,
            padding_idx,
            table,
            cluster,
            optimizer,
            initializer,
            lr,
            gradient_encoding,
            device,
            dtype,
            max_norm=max_norm,
            norm_type=norm_type,
            scale_grad_by_freq=scale_grad_by_freq,
            sparse=sparse,
            consistency=consistency,
            max_staleness_ms=max_staleness_ms,
        )

    def _flat_ids_of(self, input: Any) -> tuple[np.ndarray, tuple[int, ...]]:
        ids_and_shape = ids_of(input)
        if (
            isinstance(input, torch.Tensor)
            and input.dtype not in _ID_DTYPES
            and self.is_from_pytorch
            and self.num_embeddings is not None
        ):
            raise TypeError(f"ids must be int32 or int64, not {input.dtype}")
        return ids_and_shape

    def _plan(self, input: Any) -> tuple[Any, ...]:
        """The flat ids, and the other arguments of `_request`."""
        ids, shape = self._flat_ids_of(input)
        return ids, functools.partial(_embed, self, shape), (shape,)

    def _expected_request(self, found: Distinct) -> Request | None:
        """That of a lookup of flat ids. None if the lookup would raise."""
        try:
            self._check_id_range(found)
        except IndexError:
            return None
        shape = found.inverse.shape
        return self._unchecked_request(found, functools.partial(_embed, self, shape), (shape,))

    def forward(self, input: Any) -> torch.Tensor:
        """Rows of ``input`` (integer tensor or array of any shape): ``[*input.shape, dim]``."""
        return _forward(self, input)


class EmbeddingBag(Rows):
    """``torch.nn.EmbeddingBag`` over a table of the cluster: bags of ids to the sum, mean or maximum of their rows.

    ``mode`` is ``"sum"``, ``"mean"`` or ``"max"``; an empty bag gives zeros. The other arguments are as for
    :class:`Embedding`; ids equal to ``padding_idx`` do not count in the mean.
    """

    has_bags = True

    def __init__(
        self,
        num_embeddings: int | None = None,
        embedding_dim: int | None = None,
        mode: str = "mean",
        padding_idx: int | None = None,
        *,
        table: Any,
        cluster: Any = None,
        optimizer: Any = None,
        initializer: Any = None,
        lr: float | None = None,
        gradient_encoding: str | None = None,
        include_last_offset: bool = False,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        sparse: bool = False,
        device: Any = None,
        dtype: torch.dtype | None = None,
        consistency: str = "leader",
        max_staleness_ms: int | None = None,
    ):
        if mode not in ("sum", "mean", "max"):
            raise ValueError(f"mode must be 'sum', 'mean' or 'max', not {mode!r}")
        super().__init__(
            num_embeddings,
            embedding_dim,
            padding_idx,
            table,
            cluster,
            optimizer,
            initializer,
            lr,
            gradient_encoding,
            device,
            dtype,
            max_norm=max_norm,
            norm_type=norm_type,
            scale_grad_by_freq=scale_grad_by_freq,
            sparse=sparse,
            consistency=consistency,
            max_staleness_ms=max_staleness_ms,
        )
        self.mode = mode
        self.include_last_offset = include_last_offset

    def _plan(self, input: Any, offsets: Any = None, per_sample_weights: torch.Tensor | None = None) -> tuple[Any, ...]:
        """The flat ids, and the other arguments of `_request`."""
        if isinstance(input, (list, tuple)) and len(arguments_of(list(input), True)) > 1:
            raise TypeError(
                "pass ids and offsets as separate arguments, or join equal bags with torch.stack()"
            )
        ids, shape = ids_of(input)
        like, last_included = self.weight_handle.like, offsets is not None and self.include_last_offset
        # The arguments of PyTorch's function: those that go to the device with the rows, and the others.
        sent: dict[str, np.ndarray] = {}
        given: dict[str, torch.Tensor] = {}
        if len(shape) == 2 and offsets is None:
            starts = np.arange(shape[0], dtype=np.int64) * shape[1]
        elif len(shape) == 1 and not like.is_cpu and _are_offsets_on(like.device, offsets):
            # Checking them would wait for the device.
            starts, given["offsets"] = None, offsets.to(torch.int64, copy=True)
        elif len(shape) == 1 and offsets is not None:
            starts, offsets_shape = ids_of(offsets)
            if len(offsets_shape) != 1 or (
                len(starts) and (starts[0] or starts[-1] > len(ids) or (starts[1:] < starts[:-1]).any())
            ):
                raise _InvalidOffsets(
                    f"offsets must be one-dimensional and ascend from 0 to at most {len(ids)}"
                )
            starts = np.array(starts)
            if (there := on_device(offsets, like.device)) is None:
                sent["offsets"] = starts
            else:
                given["offsets"] = there.long()
        else:
            raise ValueError("give ids of shape [bags, n], or flat ids of shape [n] with offsets")
        if per_sample_weights is not None and tuple(per_sample_weights.shape) != shape:
            raise ValueError(
                f"per_sample_weights must have the ids' shape {shape}, not {tuple(per_sample_weights.shape)}"
            )
        weights = None if per_sample_weights is None else per_sample_weights.reshape(-1)
        if weights is not None and not like.is_cpu and _can_be_sent(weights):
            if (there := on_device(per_sample_weights, like.device)) is None:
                sent["per_sample_weights"] = weights.numpy()
            else:
                given["per_sample_weights"] = there.reshape(-1)
        elif weights is not None:
            given["per_sample_weights"] = weights

        def compute(indices: torch.Tensor, weight: torch.Tensor, padding: int | None, *arrived: Any) -> torch.Tensor:
            tensors = {name: one.to(weight.device) for name, one in (*given.items(), *zip(sent, arrived))}
            if offsets is None:
                tensors["offsets"] = torch.arange(shape[0], device=weight.device) * shape[-1]
            return functional.embedding_bag(
                indices,
                weight,
                scale_grad_by_freq=self.scale_grad_by_freq,
                mode=self.mode,
                include_last_offset=last_included,
                padding_idx=padding,
                **tensors,
            )

        layout = None
        if starts is not None and weights is None and self.mode != "max":
            bounds = starts if last_included else np.append(starts, len(ids))
            if len(bounds) > 1 and bounds[-1] == len(ids):
                layout = ((len(bounds) - 1,), bounds, self.mode == "mean")
        return ids, compute, layout, *sent.values()

    def forward(
        self, input: Any, offsets: Any = None, per_sample_weights: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Bags to ``float32[bags, dim]``.

        Args:
            input: ids of shape ``[bags, n]``, or flat ids ``[n]`` with ``offsets``.
            offsets: ``[bags]``, where each bag begins in the flat ids.
            per_sample_weights: a factor for each id (mode ``"sum"`` only); gradients flow to it.
        """
        return _forward(self, input, offsets, per_sample_weights)


def _are_offsets_on(device: torch.device, offsets: Any) -> bool:
    is_there = isinstance(offsets, torch.Tensor) and offsets.device == device
    return is_there and offsets.dim() == 1 and offsets.dtype in _ID_DTYPES


def _can_be_sent(weights: torch.Tensor) -> bool:
    return weights.is_cpu and not weights.requires_grad and weights.dtype in (torch.float32, torch.float16)


@eager
def _forward(module: Any, *arguments: Any) -> torch.Tensor:
    with Span(OTHER):
        output = take_prepared(module, arguments[0])
    return look_up_each([(module, arguments)])[0] if output is None else output


def look_up_each(lookups: Sequence[tuple[Any, tuple]]) -> list[torch.Tensor]:
    """The outputs and gradients of calling each module with its arguments, with one autograd node for all."""
    with Span("lookup"):
        requests, pulled = [], []
        for module, arguments in lookups:
            ids, *rest = module._plan(*arguments)
            found, rows = lookup(module, ids)
            requests.append(module._request(found, *rest))
            if rows is not None:
                pulled.append(torch.from_numpy(rows))
        return run(requests, [module.training for module, _ in lookups], rows=pulled or None, are_calls=True)


def requests_for(lookups: Sequence[tuple[Any, tuple]]) -> list[Request]:
    """A request for each module and its arguments."""
    ids = [arguments[0] for _, arguments in lookups if arguments and type(arguments[0]) is torch.Tensor]
    if not all(one.is_cpu for one in ids):
        read = dict(zip(map(id, ids), download(ids)))
        lookups = [(module, (*(read.get(id(one), one) for one in given[:1]), *given[1:])) for module, given in lookups]
    plans = [(module, *module._plan(*arguments)) for module, arguments in lookups]
    found = ahead.distinct([plan[:2] for plan in plans])
    return [module._request(one, *rest) for (module, _, *rest), one in zip(plans, found)]


class EmbeddingGroup(Accumulating, nn.Module):
    """Several embeddings pulled at the same time, and their gradients pushed together: tables share messages.

    Superseded by :class:`Optimizer`, which pushes the gradients of all of a model's tables together, and by
    :func:`pipeline`, which pulls their rows together. A :class:`Run` has both.

    A member that is called directly also uses the group's worker and its ``accumulate()`` block.

    Args:
        embeddings: name -> :class:`Embedding` or :class:`EmbeddingBag`, all of one cluster.
        dense: a :class:`DenseParameters` that is pulled and pushed along with them.

    Example::

        group = EmbeddingGroup({"user": Embedding(table=users), "genre": EmbeddingBag(table=genres)})
        out = group({"user": user_ids, "genre": (genre_ids, offsets)})
        loss_of(out["user"], out["genre"]).backward()      # one push for both tables
    """

    def __init__(
        self, embeddings: Mapping[str, Embedding | EmbeddingBag], dense: DenseParameters | None = None
    ):
        super().__init__()
        self.embeddings = nn.ModuleDict(dict(embeddings))
        self.dense = dense
        #: As for :class:`Embedding`; counts for all that is in the group, which needs none of its own.
        self.worker: Any = None
        #: Distinct rows that the last forward pass pulled, over all tables.
        self.last_rows = 0

    def _members(self) -> list[Any]:
        """Returns the members, and links those that were added since the last call."""
        members: list[Any] = [part for part in (*self.embeddings.values(), self.dense) if part is not None]
        for member in members:
            member.join_group(self)
        return members

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name in ("dense", "worker", "accumulation"):
            self._members()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), **NO_CONTEXT, **private.NOT_COMPILED}

    @eager
    def forward(self, inputs: Mapping[str, Any] | Prefetched) -> dict[str, torch.Tensor]:
        """Outputs by name, for the inputs by name: ids, or a tuple of the embedding's arguments. Or for what a
        :class:`Prefetch` gave, whose rows are here already."""
        with Span("lookup"):
            return self._forward(inputs)

    def _forward(self, inputs: Mapping[str, Any] | Prefetched) -> dict[str, torch.Tensor]:
        rows = None
        if isinstance(inputs, Prefetched):
            rows, requests = inputs.rows_for(self), inputs.requests
            inputs = inputs.inputs
        else:
            requests = self.plan_requests(inputs)
        trains = [self.training and self.embeddings[name].training for name in inputs]
        if self.dense is not None:
            trains.extend([self.training] * (len(requests) - len(trains)))
        self.last_rows = sum(len(request.ids) for request in requests if request.ids is not None)
        if not requests:
            return {}
        return dict(zip(inputs, run(requests, trains, self, rows)))

    def plan_requests(self, inputs: Mapping[str, Any]) -> list[Request]:
        """What a forward pass pulls, in the order of `inputs`; the dense parameters last."""
        for part in self._members():
            if part.worker is not None and part.worker is not self.worker:
                # Its gradients would be pushed past the worker's steps.
                raise ValueError(
                    "a module's worker differs from its EmbeddingGroup's: set only the worker of the group"
                )
        unknown = [name for name in inputs if name not in self.embeddings]
        if unknown:
            raise KeyError(f"the group has no embedding {', '.join(unknown)}: choose from {list(self.embeddings)}")
        members = [(self.embeddings[name], value) for name, value in inputs.items()]
        if any(getattr(one, "is_moved_subclass", False) for one, _ in members):
            raise TypeError("an EmbeddingGroup would skip the forward of a converted subclass: call that module itself")
        requests = requests_for([(one, arguments_of(value, isinstance(one, EmbeddingBag))) for one, value in members])
        if self.dense is not None:
            requests.extend(self.dense._plans())
        return requests

    def pull_requests(self, requests: list[Request]) -> list[torch.Tensor]:
        """The rows that a forward pass with these requests needs."""
        return pull(requests)
