"""Communication between the ranks of ``torch.distributed``.

`Ranks` averages the tables' gradients and runs an action on one rank for all. `Poll` and `load_once` use the key-value
store instead of a collective, for calls that some ranks may not make. Every wait has a deadline.
"""

from evershard._torch.ranks import pace, records
from evershard._torch.ranks.distributed import (
    NON_FINITE,
    OUT_OF_STEP,
    PARTS,
    HasRanks,
    Ranks,
    device_for,
    gather,
    on_first_rank,
    world_size,
)
from evershard._torch.ranks.loading_ranks import load_once
from evershard._torch.ranks.poll import Poll
from evershard._torch.ranks.resident_steps import StepGradient, step_on_all
from evershard._torch.ranks.skipped_passes import SkippedPasses
from evershard._torch.ranks.waiting import waiting_for_all
