"""The native gradient exchange of sharded ranks gives the bits of the same arithmetic in NumPy."""

import numpy as np
import pytest

from evershard._torch.grad.share import owners
from evershard._torch.ranks import records

TABLES = 3


def draw(random, dim, most):
    """Parts of the first two tables, with repeated ids and values of very different sizes."""
    parts = []
    for table in random.integers(0, TABLES - 1, random.integers(0, 5)).tolist():
        ids = random.integers(-most, most, random.integers(0, most)).view(np.uint64)
        rows = random.standard_normal((len(ids), dim)) * 10.0 ** random.integers(-6, 6, (len(ids), 1))
        parts.append((table, ids, rows.astype(np.float32)))
    return parts


def exchange(by_rank, rank, dim):
    """What `rank` receives from all ranks, and where each one's records are in it."""
    ranks, pieces = len(by_rank), []
    tails = np.arange(2 * ranks, dtype=np.float32).reshape(ranks, 2)
    for parts in by_rank:
        message, counts = records.split([(dim, parts)], tails)
        piece = np.split(message, np.cumsum(counts[:, 0] * (records.HEAD + dim) + 2))[rank]
        assert piece[-2:].tolist() == tails[rank].tolist()
        pieces.append(piece)
    ends = np.cumsum([len(piece) for piece in pieces])
    return np.concatenate(pieces), np.stack([np.r_[0, ends[:-1]], ends - 2], 1)


def expected_mean(by_rank, held, rank, table, dim):
    def own(parts):
        pairs = [pair for at, ids, rows in parts if at == table for pair in zip(ids, rows)]
        return [(int(key), row) for key, row in pairs if owners(np.array([key]), len(by_rank))[0] == rank]

    ranks, earlier = np.float32(len(by_rank)), own(held)
    terms = [own(parts) for parts in by_rank]
    ids = sorted({key for one in (earlier, *terms) for key, _ in one}, key=lambda key: key ^ 1 << 63)
    mean = np.zeros((len(ids) + 1, dim), np.float32)
    for one in terms:
        if any(len(part[1]) for part in held):
            total = np.zeros_like(mean)
            for key, row in earlier + one:
                total[ids.index(key)] += row
            mean += total / ranks
        else:
            for key, row in one:
                mean[ids.index(key)] += row / ranks
    return ids, mean


@pytest.mark.parametrize("seed", range(24))
def test_means_and_statistics_have_the_bits_of_numpy(seed):
    random = np.random.default_rng(seed)
    ranks, dim = int(random.choice([1, 3, 7])), int(random.choice([1, 5, 33]))
    rank, by_rank = int(random.integers(ranks)), [draw(random, dim, 150) for _ in range(ranks)]
    held = [(at, ids, rows, owners(ids, ranks) == rank) for at, ids, rows in draw(random, dim, 60) if seed % 2]
    held = [(at, ids[is_own], rows[is_own]) for at, ids, rows, is_own in held]

    means, statistics = records.average(*exchange(by_rank, rank, dim), held, (TABLES, dim), 3.0)

    for table, ((ids, rows), found) in enumerate(zip(means, statistics.reshape(TABLES, -1))):
        wanted_ids, wanted = expected_mean(by_rank, held, rank, table, dim)
        assert ids.tolist() == wanted_ids
        assert rows.tobytes() == wanted.tobytes()
        sizes = np.abs(wanted.ravel(), dtype=np.float64)
        extremes = [wanted[:-1].min(initial=np.inf), wanted[:-1].max(initial=-np.inf)]
        sums = [np.add.reduceat(sizes, [0])[0], np.add.reduceat(sizes * sizes, [0])[0]]
        assert found[: records.POWERS].tolist() == [len(ids), *extremes, *sums]
        assert found[records.POWERS] == pytest.approx((sizes**3).sum(), rel=1e-12)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_shows_in_the_statistics(value):
    rows = np.ones((40, 2), np.float32)
    rows[7, 1] = value
    _, found = records.average(*exchange([[(0, np.arange(40, dtype=np.uint64), rows)]], 0, 2), [], (1, 2), 0.0)
    np.testing.assert_equal(found.tolist(), [40, rows.min(), rows.max(), abs(value), abs(value), 0])


def test_counts_keep_their_bits():
    pairs = np.array([[5, 1], [1 << 63, 0x7F800001], [9, (1 << 32) - 1]], np.uint64)
    found = records.unpack_counts(*exchange([records.count_parts([(), (pairs,)])], 0, 1))
    assert {table: [one.tolist() for one in parts] for table, parts in found.items()} == {1: [pairs.tolist()]}


def test_records_that_do_not_fit_are_refused():
    ids, rows = np.arange(2, dtype=np.uint64), np.ones((2, 3), np.float32)
    with pytest.raises(ValueError, match="6 values for 2 rows of 4"):
        exchange([[(0, ids, rows)]], 0, 4)
    with pytest.raises(ValueError, match="do not fit"):
        records.average(*exchange([[(1, ids, rows)]], 0, 3), [], (1, 3), 0.0)
