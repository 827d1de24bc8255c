"""The `Optimizer`, which pushes the gradients that handles have accumulated.

Its parameter groups stand for the tables' update rules, which run on the servers. `patches` adapts
PyTorch's optimizers, schedulers and DDP to handles.
"""

from evershard._torch.optim import own_state, patches, schedulers, state_types
from evershard._torch.optim.optimizer import Optimizer, current_optimizers
from evershard._torch.optim.rebuilding import restart_in_place
