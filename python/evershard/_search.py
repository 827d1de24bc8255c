"""Scores queries against rows that arrive in pieces, in bounded memory and in the order of the servers' search.

That order is by the float64 score, and then by unsigned id. A row that is not finite has no place in it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from evershard.errors import InvalidArgument, NonFiniteGradient

#: Distinct ``uint64`` ids and their rows.
Piece = tuple[np.ndarray, np.ndarray]
#: The scores of one block fit into a processor's cache.
_BLOCK_QUERIES, _BLOCK_VALUES = 256, 1 << 18
_NO_ID = np.iinfo(np.uint64).max


class Queries:
    """Their *keys* order the rows from the highest down. A row that a query leaves out has the key NaN.

    Args:
        exclude: one array of ids for all queries, one for each, or none.
    """

    def __init__(self, vectors: np.ndarray, metric: str, exclude: Sequence[np.ndarray]):
        if metric not in ("dot", "cosine", "l2"):
            raise InvalidArgument(f"metric must be 'dot', 'cosine' or 'l2', not {metric!r}")
        if not np.isfinite(vectors).all():
            raise NonFiniteGradient("a query has NaN or an infinity: check the model that has computed it")
        self._metric = metric
        self._vectors = _unit(vectors.astype(np.float64)) if metric == "cosine" else vectors.astype(np.float64)
        self._shared = np.unique(exclude[0]) if len(exclude) == 1 else np.empty(0, np.uint64)
        own = exclude if len(exclude) > 1 else []
        #: The pairs of an id and the query that leaves it out, ordered by query.
        self._ids = np.concatenate([np.empty(0, np.uint64), *own])
        self._owners = np.repeat(np.arange(len(own)), [len(one) for one in own]).astype(np.intp)

    def top_k(self, pieces: Iterable[Piece], k: int) -> tuple[np.ndarray, np.ndarray]:
        """The ids and scores of the best rows."""
        best_ids = np.full((len(self._vectors), k), _NO_ID, np.uint64)
        best_keys = np.full(best_ids.shape, -np.inf)
        for some, ids, keys in self._blocks(pieces):
            lowest = best_keys[some, -1:]
            if len(ids) > k and np.isinf(lowest).any():
                lowest = np.maximum(lowest, np.partition(np.fmax(keys, -np.inf), -k, 1)[:, -k, None])
            queries, places = np.divmod(np.flatnonzero(keys >= lowest), len(ids))
            if len(queries):
                _merge(best_ids[some], best_keys[some], queries, ids[places], keys[queries, places])
        best_keys[np.isinf(best_keys)] = np.nan
        if self._metric == "l2":
            best_keys = np.sqrt(np.maximum(_squares(self._vectors)[:, None] - best_keys, 0))
        return best_ids, best_keys.astype(np.float32)

    def ranks(self, pieces: Iterable[Piece], targets: Piece, are_items: np.ndarray) -> np.ndarray:
        """How many rows come before each query's target. All do, if that is no item or is not finite."""
        wanted, rows = targets
        is_ranked = are_items & np.isfinite(rows).all(1)
        factors, offsets = self._terms(np.where(is_ranked[:, None], rows, 0))
        own = np.where(is_ranked, np.einsum("ij,ij->i", self._vectors, factors) + offsets, -np.inf)
        # A matrix product rounds in another order, and a row that equals the target must tie with it.
        margin = 1e-14 * (np.sqrt(_squares(self._vectors) * _squares(factors)) + np.abs(offsets))
        counts = np.zeros(len(own), np.int64)
        for some, ids, keys in self._blocks(pieces):
            # The target's row may have changed since it was read.
            places = _places_of(wanted[some], ids)
            keys[np.flatnonzero(places >= 0), places[places >= 0]] = np.nan
            is_better = keys > (own + margin)[some, None]
            is_tied = (keys >= (own - margin)[some, None]) ^ is_better
            queries, places = np.divmod(np.flatnonzero(is_tied), len(ids))
            counts[some] += np.bincount(queries[ids[places] < wanted[some][queries]], minlength=len(keys))
            counts[some] += is_better.view(np.uint8).sum(1, np.int32)
        return counts

    def _terms(self, rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """A key is the product of a query with a row's factors, plus that row's offset."""
        wide = rows.astype(np.float64)
        if self._metric == "l2":
            return 2 * wide, -_squares(wide)
        return _unit(wide) if self._metric == "cosine" else wide, np.zeros(len(wide))

    def _blocks(self, pieces: Iterable[Piece]) -> Iterator[tuple[slice, np.ndarray, np.ndarray]]:
        """Some queries, some ids, and their keys."""
        count, dim = self._vectors.shape
        step = max(_BLOCK_VALUES // max(min(count, _BLOCK_QUERIES), dim), 1)
        for all_ids, all_rows in pieces:
            if len(self._shared) or not np.isfinite(all_rows).all():
                is_kept = np.isfinite(all_rows).all(1) & (_places_of(all_ids, self._shared) < 0)
                if not is_kept.all():
                    all_ids, all_rows = all_ids[is_kept], all_rows[is_kept]
            places = _places_of(self._ids, all_ids)
            owners, places = self._owners[places >= 0], places[places >= 0]
            for start in range(0, len(all_ids), step):
                factors, offsets = self._terms(all_rows[start : start + step])
                is_here = (places >= start) & (places < start + step)
                for first in range(0, count, _BLOCK_QUERIES):
                    some = slice(first, first + _BLOCK_QUERIES)
                    keys = self._vectors[some] @ factors.T
                    if self._metric == "l2":
                        keys += offsets
                    is_left_out = is_here & (owners >= first) & (owners < some.stop)
                    keys[owners[is_left_out] - first, places[is_left_out] - start] = np.nan
                    yield some, all_ids[start : start + step], keys


def _places_of(ids: np.ndarray, among: np.ndarray) -> np.ndarray:
    """The position of each id among distinct others, or -1."""
    if not (len(ids) and len(among)):
        return np.full(len(ids), -1)
    order = np.argsort(among, kind="stable")
    places = order[np.searchsorted(among[order], ids) % len(among)]
    return np.where(among[places] == ids, places, -1)


def _merge(best_ids: np.ndarray, best_keys: np.ndarray, queries: np.ndarray, ids: np.ndarray, keys: np.ndarray) -> None:
    """Adds candidates to the best rows of their queries, in place."""
    changed, k = np.unique(queries), best_ids.shape[1]
    queries = np.concatenate([np.repeat(changed, k), queries])
    ids = np.concatenate([best_ids[changed].ravel(), ids])
    keys = np.concatenate([best_keys[changed].ravel(), keys])
    order = np.lexsort((ids, -keys, queries))
    kept = order[np.searchsorted(queries[order], changed)[:, None] + np.arange(k)]
    best_ids[changed], best_keys[changed] = ids[kept], keys[kept]


def _squares(rows: np.ndarray) -> np.ndarray:
    return np.asarray(np.einsum("ij,ij->i", rows, rows))


def _unit(rows: np.ndarray) -> np.ndarray:
    """Zeros stay zeros."""
    norms = np.sqrt(_squares(rows))
    return np.asarray(rows / np.where(norms > 0, norms, 1)[:, None])
