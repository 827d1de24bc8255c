"""The path from a lookup's ids to its rows.

A `Prediction` finds the ids of coming lookups in a batch, and a pipeline's `Engine` pulls their rows in the background.
`claim` and `read` give a lookup those rows if its ids are equal and the rows are current, and pull them otherwise.
"""

from evershard._torch.pull.ahead import (
    Batch,
    Engine,
    batch_prediction,
    claim,
    discard_carried,
    distinct,
    engine_of,
    has_non_finite,
    is_stale,
    owned,
    read,
    read_settled,
    settle,
    start_upcoming,
    state,
    summed,
    write_count,
)
from evershard._torch.pull.prediction import Key, Plan, Prediction, Step, key_of
from evershard._torch.pull.prefetch import Prefetch, Prefetched
