"""The path from a lookup's ids to its rows.

A `Prediction` finds the ids of coming lookups in a batch, and a pipeline's `Engine` pulls their rows in the background.
`ahead.claim` and `ahead.read` give a lookup those rows if they are still right, and pull them otherwise.
"""

from evershard._torch.pull import ahead, resident
from evershard._torch.pull.early import has_result
from evershard._torch.pull.methods import state_without_wrappers
from evershard._torch.pull.prediction import Key, Plan, Prediction, Step, ids_in, key_of
