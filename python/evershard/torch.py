"""Trains PyTorch models whose embeddings are on an Evershard cluster: ``import evershard.torch as est``.

Most programs need only :class:`Run` (docs/guide/training-loop.md), or :func:`run_trainer` under Lightning and
transformers. The calls that they are built from, such as :func:`convert`, :class:`Optimizer`, :func:`resume` and
:func:`pipeline`, are in docs/reference/building-blocks.md.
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
from evershard._frameworks import wrappers
from evershard._frameworks.choosing import run_trainer
from evershard._torch.model import convert, materialize, TableCheckpoints, include_tables
from evershard._torch.data import PartitionDataset, pipeline
from evershard._frameworks.pipelines import pipeline_trainer
from evershard._torch.layers import DenseParameters, Embedding, EmbeddingBag, frequencies, sample_ids
from evershard._run.stored import lineage
from evershard.catalog import Catalog
from evershard.timing import timings

__all__ = [
    "DenseParameters",
    "Embedding",
    "EmbeddingBag",
    "Launch",
    "Optimizer",
    "PartitionDataset",
    "Run",
    "TableCheckpoints",
    "convert",
    "frequencies",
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
    "sample_ids",
    "timings",
]

#: The upgrade step for each name that was removed.
_REMOVED = {
    "EmbeddingGroup": "keep the embeddings in an nn.ModuleDict, call each one, and train them with Optimizer(model)",
    "Accumulation": "Optimizer(model) accumulates gradients until its step()",
    **dict.fromkeys(("Prefetch", "Prefetched"), "loop over pipeline(model, batches) or Run.batches(batches)"),
}

patches.install()
wrappers.install()
Start.make_observers = observers_of
Catalog.origin_of = lineage.origin_of


def __getattr__(name: str) -> Any:
    if name in ("EmbeddingBagCollection", "EmbeddingCollection"):
        from evershard._torch.model import collections

        return getattr(collections, name)
    if name in _REMOVED:
        # ``from evershard.torch import ...`` would drop the message of an AttributeError.
        raise ImportError(f"evershard.torch.{name} was removed: {_REMOVED[name]}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
