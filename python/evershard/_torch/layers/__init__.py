"""The modules with weights on the cluster: the embeddings and `DenseParameters`.

They implement `Member`, turn their arguments into requests, and save and load their own state. `Lookahead` wraps the
``forward`` of a module that contains them, so that their lookups share a round trip. `find_members` lists them.
"""

from evershard._torch.layers import copies, counters, exports, file_rows, hidden_state, lookahead, restarts, state, ties
from evershard._torch.layers.buffers import TAKEN_BUFFERS
from evershard._torch.layers.dense import DenseParameters
from evershard._torch.layers.dense_layer import layers_of
from evershard._torch.layers.jagged import CollectionLookahead, split_features
from evershard._torch.layers.members import find_members, members_of
from evershard._torch.layers.modules import Embedding, EmbeddingBag, requests_for
from evershard._torch.layers.rows import Rows, check_consistency, find_table
from evershard._torch.layers.sampling import frequencies, sample_ids
from evershard._torch.layers.state import assign, decode, loading_with, local_only, names_table, only_local
from evershard._torch.layers.weight import TableWeight
