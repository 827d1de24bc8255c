"""Trains PyTorch models whose embeddings are on an Evershard cluster: ``import evershard.torch as est``.

Most programs need only :class:`Run` (docs/guide/training-loop.md), or :func:`run_trainer` under Lightning and
transformers. The calls that they are built from, such as :func:`convert`, :class:`Optimizer`, :func:`resume` and
:func:`pipeline`, are in docs/reference/building-blocks.md, and older calls are in docs/reference/superseded.md.
docs/reference/python.md has clusters, tables, update rules and errors.
"""

from __future__ import annotations

from typing import Any

from evershard._torch.optim import patches, Optimizer
from evershard.launch import Launch, from_environment, job_from_environment
from evershard._diagnostics.observers import observers_of
from evershard._resume import resume
from evershard._launch.forking.entry import restart_here
from evershard._run.ranks.launch import init_process_group
from evershard._run.reading import load
from evershard._run.run import Run
from evershard._run.start.starting import Start
from evershard._frameworks.choosing import run_trainer
from evershard._torch.grad import Accumulating, Accumulation, send  # noqa: F401 - existing import paths
from evershard._torch.model import convert, materialize, TableCheckpoints, include_tables
from evershard._torch.data import PartitionDataset, pipeline
from evershard._frameworks.pipelines import pipeline_trainer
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
    "init_process_group",
    "job_from_environment",
    "load",
    "materialize",
    "pipeline",
    "pipeline_trainer",
    "restart_here",
    "resume",
    "run_trainer",
    "timings",
]

patches.install()
Start.make_observers = observers_of


def __getattr__(name: str) -> Any:
    if name in ("EmbeddingBagCollection", "EmbeddingCollection"):
        from evershard._torch.model import collections

        return getattr(collections, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
