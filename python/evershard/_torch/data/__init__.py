"""Loops over data.

`pipeline` and `pipeline_trainer` preview a loader's next batch and give it to the engine of the pull layer.
`PartitionDataset` yields leased data, and keeps ranks that share collectives at the same step.
"""

from evershard._torch.data.batches import Batches
from evershard._torch.data.dataset import PartitionDataset, partitions_of
from evershard._torch.data.pipelining import Feed, Settings, pipeline
from evershard._torch.data.stand_in import stand_in
