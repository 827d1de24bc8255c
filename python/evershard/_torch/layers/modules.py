"""`Embedding` and `EmbeddingBag`: from a module's arguments to requests for rows."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from evershard._torch.compat.private import eager
from evershard._torch.device import Distinct, download, repeatable
from evershard._torch.grad import Request, run
from evershard._torch.layers.lookahead import deferring_call, lookup, on_device, pulling_together, take_prepared
from evershard._torch.layers.rows import Rows, ids_of
from evershard._torch.pull import ahead
from evershard.timing import OTHER, Span

_ID_DTYPES = (torch.int64, torch.int32)


class _InvalidOffsets(ValueError, RuntimeError):
    """PyTorch raises either of the two, depending on the mistake."""


def _embed(module: Any, shape: tuple, indices: torch.Tensor, weight: torch.Tensor, padding: int | None) -> torch.Tensor:
    return repeatable.embedding(indices.view(shape), weight, padding, scale_grad_by_freq=module.scale_grad_by_freq)


class Embedding(Rows):
    """``torch.nn.Embedding`` over a table of the cluster: ids of any shape ``S`` to ``float32[*S, dim]``.

    An :class:`Optimizer` trains the table. Without one, a ``backward()`` that reaches it raises ``RuntimeError``,
    unless the module is frozen or in eval mode.

    Until `convert` or an `Optimizer` has seen this module, it has no ``weight``. Its ``state_dict()`` has the rows if
    `num_embeddings` of them take at most 256 MiB. Otherwise saving the state raises, unless `include_tables` was
    called.

    Args:
        num_embeddings: ids must be below this (``IndexError``); None: any 64-bit id is valid.
        embedding_dim: must be the table's dim when given; needed when the table is created here.
        padding_idx: this id reads as zeros and gets no gradient; the servers never see it.
        table: an :class:`evershard.Table`, or the name of one in ``cluster``.
        cluster: an :class:`evershard.Cluster`, for a table given by name.
        optimizer, initializer: create the table (idempotent), as :meth:`evershard.Cluster.create_table`. Its rows
            start from N(0, 1) by default, as in PyTorch, or from zeros under FTRL.
        lr: the initial rate of its group in the :class:`Optimizer`, in place of the table's.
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

    def _output_shape(self, input: torch.Tensor) -> tuple[int, ...] | None:
        """None unless the lookup may be deferred."""
        return (*input.shape, self.embedding_dim) if _may_wait(self, input) else None

    def forward(self, input: Any) -> torch.Tensor:
        """Rows of ``input`` (integer tensor or array of any shape): ``[*input.shape, dim]``."""
        return _forward(self, input)

    _lookup = forward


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
        if _looks_like_arguments(input):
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
            return repeatable.embedding_bag(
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

    def _output_shape(self, input: torch.Tensor, offsets: torch.Tensor | None, weights: object) -> tuple | None:
        """None unless the lookup may be deferred."""
        if not _may_wait(self, input) or not (weights is None or type(weights) is torch.Tensor):
            return None
        if offsets is None:
            return (len(input), self.embedding_dim) if input.dim() == 2 else None
        is_flat = input.dim() == 1 and type(offsets) is torch.Tensor and offsets.dim() == 1 and len(offsets) > 0
        return (len(offsets) - self.include_last_offset, self.embedding_dim) if is_flat else None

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

    _lookup = forward


def _looks_like_arguments(input: object) -> bool:
    """Whether it may be a bag's ids, offsets and weights in one list, which would read as bags of ids."""
    if not (isinstance(input, (list, tuple)) and input and isinstance(input[0], torch.Tensor) and input[0].dim()):
        return False
    return len(input) == 2 or (len(input) == 3 and (input[2] is None or torch.as_tensor(input[2]).is_floating_point()))


def _are_offsets_on(device: torch.device, offsets: Any) -> bool:
    is_there = isinstance(offsets, torch.Tensor) and offsets.device == device
    return is_there and offsets.dim() == 1 and offsets.dtype in _ID_DTYPES


def _can_be_sent(weights: torch.Tensor) -> bool:
    return weights.is_cpu and not weights.requires_grad and weights.dtype in (torch.float32, torch.float16)


def _may_wait(module: Rows, ids: torch.Tensor) -> bool:
    """Whether they are on the module's device, and their lookup writes no row."""
    return ids.device == module.weight_handle.like.device and ids.dtype in _ID_DTYPES and module.max_norm is None


_FORWARDS = (Embedding.forward.__code__, EmbeddingBag.forward.__code__)


@eager
def _forward(module: Any, *arguments: Any) -> torch.Tensor:
    with Span(OTHER):
        call = deferring_call()
        output = None if call is None else call.look_up(module, arguments, _look_up_series, _FORWARDS)
        return _look_up(module, arguments) if output is None else output


def _look_up(module: Any, arguments: tuple) -> torch.Tensor:
    output = take_prepared(module, arguments[0])
    return look_up_each([(module, arguments)])[0] if output is None else output


def _look_up_series(lookups: Sequence[tuple[Any, tuple]], learns: bool) -> list[torch.Tensor]:
    """Each gets an autograd node of its own, because a model under DDP may use only some of them."""
    with Span("lookup"), pulling_together([(module, ids_of(given[0])[0]) for module, given in lookups], learns):
        return [_look_up(module, given) for module, given in lookups]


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
