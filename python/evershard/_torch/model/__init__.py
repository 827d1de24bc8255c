"""Operations on a whole model.

`convert` moves its embeddings to the cluster, `materialize` makes a plain copy, and `include_tables` ties its tables to
a framework's checkpoints. The module `collections` imports TorchRec, so it is loaded only on request.
"""

from evershard._torch.model import filling, mapped
from evershard._torch.model.conversion import Caller, convert, convert_for, open_for_reading
from evershard._torch.model.materialization import materialize, materialize_on_host
from evershard._torch.model.opening import (
    CONVERT_AGAIN,
    Settings,
    Wanted,
    create_as,
    initial_weight,
    initializers,
    with_known_rows,
)
from evershard._torch.model.saving import TableCheckpoints, include_tables
