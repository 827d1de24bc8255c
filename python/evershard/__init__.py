"""The client of Evershard, a fault-tolerant parameter server::

    import evershard as es

    cluster = es.connect("http://10.0.0.1:7400,http://10.0.0.2:7400")      # or es.local(nodes=3)
    items = cluster.create_table("items", dim=16, optimizer=es.Adagrad(lr=0.05), initializer=es.Normal(std=0.01))
    rows = items.pull(ids)            # integers [n] -> float32[n, 16]
    items.push(ids, grads)            # returns when a quorum has them

Ids are integers of any shape, taken as 64 bits: arrays, CPU tensors or lists. Their rows have the shape
``[*ids.shape, dim]``. Gradients and values are cast to float32.

A `Cluster` is thread-safe. Calls release the GIL and respond to Ctrl-C. Clusters, tables, tensors and jobs can be
pickled. After a fork or unpickling they reconnect with a new session.

``__version__`` is the package's version. The other references are docs/reference/python-torch.md,
docs/reference/cli.md, docs/reference/configuration.md and docs/reference/metrics.md.
"""

import typing

from evershard import errors
from evershard._evershard import PendingPush, TensorVersion, __version__
from evershard.changes import Change, FollowProgress, RowsChanged, TableDropped, TableReset, TensorChanged
from evershard.cluster import Cluster, connect
from evershard.definitions import (
    FTRL,
    SGD,
    Adagrad,
    Adam,
    AdamW,
    Admission,
    CheckpointEvery,
    Constant,
    Eviction,
    Glorot,
    Initializer,
    Normal,
    Optimizer,
    RMSprop,
    SparseAdam,
    TruncatedNormal,
    Uniform,
    Zeros,
)
from evershard.errors import *  # noqa: F403 - the errors' own __all__
from evershard.following import follow
from evershard.hashing import hash_ids
from evershard.job import Job, Worker
from evershard.local import LocalCluster, local
from evershard.partitions import Partitions
from evershard.reports import Report, compare
from evershard.schedules import Cosine, Schedule, StepDecay, WarmUp
from evershard.streams import Files, Kafka, Stream, StreamReader, StreamSource
from evershard.table import RowUsage, Table
from evershard.tensor import Tensor

__all__ = [
    "FTRL",
    "SGD",
    "Adagrad",
    "Adam",
    "AdamW",
    "SparseAdam",
    "Admission",
    "Change",
    "CheckpointEvery",
    "Cluster",
    "Constant",
    "Cosine",
    "Eviction",
    "Files",
    "FollowProgress",
    "Glorot",
    "Initializer",
    "Job",
    "Kafka",
    "LocalCluster",
    "Normal",
    "Optimizer",
    "Partitions",
    "PendingPush",
    "RMSprop",
    "Report",
    "RowUsage",
    "RowsChanged",
    "Schedule",
    "StepDecay",
    "Stream",
    "StreamReader",
    "StreamSource",
    "Table",
    "TableDropped",
    "TableReset",
    "Tensor",
    "TensorChanged",
    "TensorVersion",
    "TruncatedNormal",
    "Uniform",
    "WarmUp",
    "Worker",
    "Zeros",
    "__version__",
    "compare",
    "connect",
    "follow",
    "hash_ids",
    "local",
    *errors.__all__,
]

# Type checkers would accept every name of a module that has this function.
if not typing.TYPE_CHECKING:

    def __getattr__(name: str) -> typing.NoReturn:
        if name == "DataWarning":
            # ``from evershard import ...`` would drop the message of an AttributeError.
            raise ImportError(
                "evershard.DataWarning was removed: delete the filters that name it. Other data at a restart now "
                "raises InexactRestart, unless Run gets accept=['data']"
            )
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
