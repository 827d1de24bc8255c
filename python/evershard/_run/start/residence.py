"""Decides whether a run trains on resident rows, and prepares its worker for that."""

from __future__ import annotations

from torch import nn

from evershard._evershard import TableHandle
from evershard._run.start.arguments import Arguments
from evershard._run.start.memory import free_memory
from evershard._step.resident import Resident
from evershard._step.spans import Spans
from evershard._torch.layers import DenseParameters, Rows, find_members
from evershard._torch.optim import Optimizer
from evershard.cluster import Cluster
from evershard.job import Worker, step_of, timeout_of

_VERSION_MIN = 16
#: The default cache's share of the free memory. A commit in flight may take as much again.
_MEMORY_SHARE = 0.25


def obstacle(cluster: Cluster, model: nn.Module, given: Arguments, workers: int) -> str | None:
    """Why the run must be stepwise, as a predicate. None if it need not. It changes nothing."""
    embeddings = [one for one in model.modules() if isinstance(one, (nn.Embedding, nn.EmbeddingBag, Rows))]
    has_dense = given.dense is not None or any(isinstance(one, DenseParameters) for one in find_members(model))
    reasons = (
        (workers > 1, "has several ranks"),
        (has_dense, "has dense layers on the cluster"),
        (not given.is_distributed, "has independent workers"),
        (given.distributed == "sharded", "has distributed='sharded'"),
        (given.overlap is False, "has overlap=False, which makes each step durable before the next"),
        (given.mirror is True, "has mirror=True, which protects each step"),
        (any(one.max_norm is not None for one in embeddings), "has an embedding with max_norm"),
    )
    if reason := next((text for applies, text in reasons if applies), None):
        return reason
    version = cluster.routing()["cluster_version"]
    return f"is on cluster version {version}, which is below {_VERSION_MIN}" if version < _VERSION_MIN else None


def begin(worker: Worker, optimizer: Optimizer, given: Arguments) -> None:
    """Follows the load of the run's state. The worker's ticks are local from now on."""
    cluster, step = worker.job.cluster, step_of(worker)

    def trained() -> list[TableHandle]:
        native = cluster._unsettled()
        return [one.table._in(cluster, native) for one in optimizer.table_weights if one.handle.is_trained]

    schedule = given.job.get("checkpoints")
    capacity = int(_MEMORY_SHARE * free_memory()) if given.cache_bytes is None else given.cache_bytes
    spans = Spans(0 if schedule is None else schedule.steps)
    step.reside(Resident(step.queue, trained, capacity, spans, timeout_of(worker.job)), cluster)
