"""PyTorch models whose weights are on an Evershard cluster (docs/guide/pytorch.md).

::

    model = evershard.torch.convert(model, cluster, optimizer=es.Adagrad(lr=0.05))
    sparse = evershard.torch.Optimizer(model)       # worker=w inside a job
    loss.backward(); sparse.step(); sparse.zero_grad()

* :class:`Run` is a whole training loop that continues after a restart. :func:`load` reads its model.
* :func:`convert` turns a model's embeddings into tables; :func:`materialize` returns a plain PyTorch copy.
* :func:`pipeline` overlaps pulls and pushes with the rest of a step; :func:`timings` shows where its time goes.
  :func:`pipeline_trainer` does the same for a ``Trainer`` of Lightning or transformers.
* :func:`resume` keeps the local layers, their optimizer and the scheduler in step with a job.
* :func:`include_tables` makes the tables follow a framework's checkpoints.
* :class:`Embedding` and :class:`EmbeddingBag` replace those of ``torch.nn``. ``EmbeddingCollection`` and
  ``EmbeddingBagCollection`` replace those of TorchRec, and need it installed.
* :class:`DenseParameters` keeps a module's other parameters and its buffers on the cluster.
* :class:`EmbeddingGroup` pulls several of these in one round trip; :class:`Prefetch` pulls batches ahead.
* :class:`PartitionDataset` yields the batches that a job leases to a worker.
* :func:`from_environment` and :func:`job_from_environment` read the environment of ``torchrun``.

With an :class:`Optimizer`, ``backward()`` accumulates gradients and ``step()`` pushes them. Without one, each
``backward()`` ends with one summed push, except for modules in eval mode or in an ``accumulate()`` block.
Gradient clipping and ``GradScaler`` therefore need an :class:`Optimizer`.

A push returns when a quorum of replicas has it, or raises an :class:`evershard.EvershardError`. If the
optimizer, module or group has a ``worker``, the push is part of that worker's step: it only starts, and
``worker.tick()`` waits for it and raises its errors.
"""

from __future__ import annotations

from typing import Any

from evershard._torch.optim import patches, Optimizer
from evershard.launch import Launch, from_environment, job_from_environment
from evershard._resume.call import resume
from evershard._run.reading import load
from evershard._run.run import Run
from evershard._torch.grad import Accumulating, Accumulation, send  # noqa: F401 - existing import paths
from evershard._torch.model import convert, materialize, TableCheckpoints, include_tables
from evershard._torch.data import PartitionDataset, pipeline, pipeline_trainer
from evershard._torch.layers import DenseParameters, Embedding, EmbeddingBag, EmbeddingGroup
from evershard._torch.pull import Prefetch, Prefetched
from evershard._torch.layers import Rows, ids_of  # noqa: F401 - existing import paths
from evershard.timing import timings

__all__ = [
    "Accumulation",
    "DenseParameters",
    "Embedding",
    "EmbeddingBag",
    "EmbeddingGroup",
    "Launch",
    "Optimizer",
    "PartitionDataset",
    "Prefetch",
    "Prefetched",
    "Run",
    "TableCheckpoints",
    "convert",
    "from_environment",
    "include_tables",
    "job_from_environment",
    "load",
    "materialize",
    "pipeline",
    "pipeline_trainer",
    "resume",
    "timings",
]

patches.install()


def __getattr__(name: str) -> Any:
    if name in ("EmbeddingBagCollection", "EmbeddingCollection"):
        from evershard._torch.model import collections

        return getattr(collections, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
