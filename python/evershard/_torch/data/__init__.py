"""Loops over data.

`pipeline` previews a loader's next batch and gives it to the engine of the pull layer.
`PartitionDataset` yields leased data, and keeps ranks that share collectives at the same step.
"""

from evershard._torch.data.batches import Batches, warn_of_refusal
from evershard._torch.data.dataset import PartitionDataset, partitions_of
from evershard._torch.data.pipelining import Feed, Settings, Steps, pipeline
from evershard._torch.data.stand_in import stand_in
