"""The rows that a run's script has written, and that wait for a step or a commit (_run/weights/writes.py).

Until the resident rows or the servers have them, the reads of this connection get them from here.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np


class TrailingRows(NamedTuple):
    """Those of one table. ``rows[i]`` belongs to ``ids[i]``, and the ids are distinct ``uint64`` that ascend."""

    ids: np.ndarray
    rows: np.ndarray

    @classmethod
    def merged(cls, parts: list[tuple[np.ndarray, np.ndarray]]) -> TrailingRows:
        """Of several rows for one id, the first counts."""
        if len(parts) == 1 and (parts[0][0][1:] > parts[0][0][:-1]).all():
            return cls(parts[0][0].copy(), parts[0][1].copy())
        ids, first = np.unique(np.concatenate([ids for ids, _ in parts]), return_index=True)
        return cls(ids, np.concatenate([rows for _, rows in parts])[first])

    def has(self, ids: np.ndarray) -> np.ndarray:
        return np.asarray(self.ids[self._places(ids)] == ids)

    def overwrite(self, ids: np.ndarray, rows: np.ndarray) -> None:
        """Changes the result of a read of these flat ids."""
        places = self._places(ids)
        is_trailing = self.ids[places] == ids
        rows.reshape(len(ids), self.rows.shape[1])[is_trailing] = self.rows.take(places[is_trailing], 0)

    def _places(self, ids: np.ndarray) -> np.ndarray:
        return np.searchsorted(self.ids, ids) % len(self.ids)
