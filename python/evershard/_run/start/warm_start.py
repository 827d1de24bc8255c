"""``start_from=``: the initial weights of a new run."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np
from torch import nn

from evershard import rewriting
from evershard._run.stored import description, layers, saved
from evershard._run.stored.lineage import Lineage
from evershard._run.stored.membership import Membership
from evershard._torch.layers import DenseParameters, Rows, counters, find_members
from evershard._torch.model import Settings, Wanted
from evershard._torch.tables import keyed_rows, made_up, upload
from evershard.errors import Conflict
from evershard.table import Table

_FETCH_SECONDS = 60.0
_SAMPLE_ROWS = 16


class WarmStart:
    """Reads the source and compares it with the model. That precedes any change to the cluster.

    Args:
        unbounded: the embeddings that the following conversion makes unbounded.
        may_seed: whether the first rank records `seed_names` before any rank trains.
    """

    def __init__(
        self,
        member: Membership,
        source: str | Mapping[str, Any],
        model: nn.Module,
        unbounded: Collection[nn.Module],
        may_seed: bool,
    ):
        cluster = member.cluster
        self._cluster, self._source, self._model = cluster, source, model
        self._run = member.name
        self._may_seed = may_seed
        #: For the run's description. See stored/lineage.py.
        self.seed_names: dict[str, str] = {}
        if any(isinstance(one, DenseParameters) for one in find_members(model)):
            raise ValueError("start_from= cannot fill the model's own DenseParameters: use dense= instead")
        #: The source's tables, by the key of their weight.
        self._tables: dict[str, Any] = {}
        #: The rows that a state has for unbounded embeddings, by the same key.
        self._keyed: dict[str, keyed_rows.KeyedRows] = {}
        own, given = layers.shapes_of(layers.state_of(model)), {}
        own.update({key: one.num_embeddings and list(one.weight_handle.shape) for key, one in self._embeddings()})
        if isinstance(source, str):
            self._workers = saved.workers_of(cluster, source)
            self._require_stopped()
            self._state = saved.fetch_layers(cluster, source, _FETCH_SECONDS)
            layout = description.read(cluster, source, model, self._state)
            for key, of in layout["tensors"].items():
                tensor = cluster.tensor(of)
                self._state[key] = counters.completed(tensor, upload.read_tensor(tensor))
            for path, one in layout["embeddings"].items():
                table = self._tables[layers.key_of(path, "weight")] = cluster.table(one["table"])
                given[layers.key_of(path, "weight")] = one["rows"] and [one["rows"], table.dim]
        else:
            self._state = {layers.plain_key(key): one for key, one in source.items()}
            for key, value in self._state.items():
                if (found := made_up.find(value, "")) is not None and found.is_certain:
                    raise ValueError(f"start_from= has a random {key!r}, because {found.problem}: pass its run's name")
            for path, module in model.named_modules(remove_duplicate=False):
                is_plain = isinstance(module, (nn.Embedding, nn.EmbeddingBag))
                if module.num_embeddings is None if isinstance(module, Rows) else is_plain and module in unbounded:
                    self._take_keyed(layers.key_of(path, "weight"), module.embedding_dim)
            given = dict.fromkeys(self._keyed)
        layers.require_fit(own, {**given, **layers.shapes_of(self._state)}, "start_from")

    def _take_keyed(self, key: str, dim: int) -> None:
        """Moves the entries of a materialized unbounded embedding out of the state, if it has them."""
        prefix = key.removesuffix("weight")
        try:
            found = keyed_rows.in_state(self._state, prefix, dim)
        except RuntimeError as error:
            raise ValueError(f"start_from= does not fit the model: {error}") from None
        if found is not None:
            self._keyed[key] = found
            for name in keyed_rows.KEYS:
                del self._state[prefix + name]

    def seed(self, wanted: list[Wanted], settings: Settings) -> list[Wanted]:
        """A bounded table from the meta device generates the rows of its source, so only trained ones need a copy."""
        if not (isinstance(self._source, str) and self._may_seed and settings.dynamic is None):
            return wanted
        lineage = Lineage(self._cluster, self._source)
        keys = {module: layers.key_of(path, "weight") for path, module in self._model.named_modules()}
        seeded = []
        for one in wanted:
            source = self._tables.get(keys[one.module])
            if source is not None and one.module.weight.is_meta:
                one = one._replace(seeded_as=lineage.seed_name(source.name))
                self.seed_names[one.name.removeprefix(self._run)] = one.seeded_as
            seeded.append(one)
        return seeded

    def load_layers(self) -> None:
        """Follows the conversion. An embedding may be local here, and a table in the source."""
        if bounded := self._keyed.keys() - {key for key, one in self._embeddings() if one.num_embeddings is None}:
            raise ValueError(f"start_from= has unbounded ids for {sorted(bounded)}, which stay local: convert them too")
        local = layers.shapes_of(layers.state_of(self._model))
        rows = {key: upload.read_rows(table, local[key][0]) for key, table in self._tables.items() if key in local}
        layers.put(self._model, {**self._state, **rows})

    def write_rows(self) -> None:
        for key, module in {one.table.name: (key, one) for key, one in self._embeddings()}.values():
            # A handle that has written does not follow a restore by another rank.
            target = self._cluster.table(module.table.name)
            if key in self._tables:
                _copy(self._tables[key], target, module)
                continue
            for ids, rows in self._pieces(key, module):
                target.assign(ids, rows)
        self._require_stopped()

    def _pieces(self, key: str, module: Any) -> Iterator[tuple[Any, Any]]:
        if key in self._keyed:
            yield from self._keyed[key].pieces()
        else:
            weight = self._state[key]
            upload.refuse_sharded(weight, module.table.name)
            for chunk in upload.chunks(len(weight), module.table.dim):
                yield np.r_[chunk], weight[chunk].detach().clone()

    def _embeddings(self) -> Iterator[tuple[str, Any]]:
        modules = self._model.named_modules(remove_duplicate=False)
        return ((layers.key_of(path, "weight"), one) for path, one in modules if isinstance(one, Rows))

    def _require_stopped(self) -> None:
        if isinstance(self._source, str):
            workers = saved.workers_of(self._cluster, self._source)
            if saved.is_live(workers) or workers != self._workers:
                raise Conflict(
                    f"run {self._source!r} has live workers, so a copy would mix its steps: stop them, and wait for "
                    "their leases to end"
                )


def _copy(source: Table, target: Table, module: Rows) -> None:
    """Afterwards a bounded table reads like its source, also at the ids that the source has never written."""
    if source.number == target.number:
        return
    count = module.num_embeddings if module.stores_padding() else None
    if count is not None and (target.size() >= count or not _generate_alike(source, target)):
        for chunk in upload.chunks(count, target.dim):
            target.assign(np.r_[chunk], source.pull(np.r_[chunk]))
        return
    # The servers skip the rows that the conversion, or an interrupted copy, has written.
    for ids, _ in target.scan():
        target.remove(ids if count is not None else ids[source.pull(ids, return_exists=True)[1]])
    rewriting.copy_rows(source, target, with_state=False)
    if count is not None:
        # A reader expects the padding row, and in a table of zeros the last one.
        marks = [] if module.padding_idx is None else [module.padding_idx]
        marks += [] if np.any(target.pull([-1])) else [count - 1]
        target.assign(marks, source.pull(marks))


def _generate_alike(source: Table, target: Table) -> bool:
    """No bounded embedding has these ids."""
    ids = np.arange(-_SAMPLE_ROWS, 0)
    return source.dtype == target.dtype and np.array_equal(source.pull(ids), target.pull(ids))
