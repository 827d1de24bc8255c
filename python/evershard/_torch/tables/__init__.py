"""Operations on whole tables, in PyTorch's terms.

This layer names tables, copies weights to and from them, and translates their update rules to the options and state of
PyTorch's optimizers. It also counts lookups for admission and eviction, and updates for sampling.
It knows nothing of a training step.
"""

from evershard._torch.tables import checkpoint_rows, forgotten_rows, keyed_rows, made_up, rules, upload, uploaded
from evershard._torch.tables.census import Census
from evershard._torch.tables.counted_set import CountedSet
from evershard._torch.tables.integers import plain_integer
from evershard._torch.tables.keyed_rows import KeyedRows
from evershard._torch.tables.occurrences import Counts, Occurrences, combined, count, with_counts
from evershard._torch.tables.table_copy import copy_table
from evershard._torch.tables.whole_tables import read_whole
from evershard._torch.tables.wrappers import former_name, plain_path, table_names, tensor_names
