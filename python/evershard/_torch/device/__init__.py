"""Tensors on the host and on accelerators, and the arithmetic of a lookup.

`upload` and `download` move any number of tensors in one copy. `Inputs` finds the arrays in a batch. `find_distinct`
removes repeated ids, `pool` makes outputs from rows, and `sum_gradients` does the reverse. If a run trains
on an accelerator, `Pools` has its rows there, and `Placed` their gradients.
"""

from evershard._torch.device import bus, repeatable, streams
from evershard._torch.device.blocks import Call, Ids, Part, Placed, SumPlan, by_table, earliest, matrices, sum_by_id
from evershard._torch.device.bus import Download, Event, Shipment, download, module_of, upload
from evershard._torch.device.device_generators import DeviceGenerator, generators_of
from evershard._torch.device.inputs import WHOLE, Axes, Inputs, Path, attributes_of, split
from evershard._torch.device.markers import Markers
from evershard._torch.device.operands import Operands
from evershard._torch.device.pooling import (
    Distinct,
    Embedder,
    Outputs,
    Placement,
    Planned,
    Pooling,
    find_distinct,
    gather,
    pool,
    pool_on_arrival,
    private_memory,
    receive_output,
    sum_gradients,
)
from evershard._torch.device.pools import Lookup, Pools, can_hold_rows
from evershard._torch.device.promises import Promise
