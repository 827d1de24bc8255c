"""The path from pulled rows through autograd to a push.

A `Member` has weights on the cluster, each represented by a `Handle`. `run` turns its `Request` into an output with an
autograd node. When the backward pass has succeeded, the gradients go to the member's `TableOptimizer`, whose step
calls `push`.
"""

from evershard._torch.grad import absent, backward, clipping, empty_steps, local_layers, local_optimizers
from evershard._torch.grad.exchange import (
    Request,
    Tracked,
    hand_over,
    note_lookup,
    refuse_stale_rows,
    rows_for,
    run,
    track_together,
)
from evershard._torch.grad.gradient import SparseRows
from evershard._torch.grad.handle import Handle, gradients_on_host, is_spawning, materializing
from evershard._torch.grad.member import NO_CONTEXT, GradientSource, Member, TableOptimizer, TableRun
from evershard._torch.grad.pieces import InPieces
from evershard._torch.grad.push import push
from evershard._torch.grad.remote import MAX_PULL_BYTES, REMEDY, Remote, Source, View, find
from evershard._torch.grad.row_summaries import Summary
from evershard._torch.grad.sharded import ShardedRanks, summary
from evershard._torch.grad.step_guard import StepGuard
