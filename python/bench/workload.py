"""The ids and values that every benchmark sends, to Evershard and to its peers alike."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

LEARNING_RATE = 0.01
DENSE_FLOATS = 4 << 20
LOAD_BATCH = 16384
RANK_SAMPLES = 1 << 18


@dataclass(frozen=True)
class Workload:
    """Adagrad tables of float32. `rows` and `batch` are totals, split evenly over the tables."""

    rows: int = 1_000_000
    dim: int = 64
    batch: int = 4096
    tables: int = 1
    zipf: float = 1.05

    @property
    def table_rows(self) -> int:
        return self.rows // self.tables

    @property
    def live_bytes(self) -> int:
        """Weights and accumulators of one copy of all rows."""
        return self.rows * self.dim * 8

    def ids(self) -> Iterator[np.ndarray]:
        """Endless fresh batches, with duplicates as drawn. All streams agree on which ids are popular.

        Inverting the distribution for every id would cost as much as a pull. Instead, the high bits of a
        popularity rank come from a prepared sample, and the low bits are drawn for each batch. Ranks that
        share their high bits differ in probability by less than 7 % at the default exponent.
        """
        rng, rows, samples = np.random.default_rng(), self.table_rows, max(RANK_SAMPLES, self.batch)
        cdf = np.cumsum(np.arange(1, rows + 1, dtype=np.float64) ** -self.zipf)
        ranks = np.searchsorted(cdf, (np.arange(samples) + rng.random()) / samples * cdf[-1])
        block = self.batch * max(1, 32768 // self.batch)
        ranks = np.resize(rng.permutation(ranks), samples + block)
        # Multiplication modulo `rows` scatters popular ids, without the cache misses of a lookup table.
        stride = next(n for n in itertools.count(20011) if math.gcd(n, rows) == 1)
        # Keep the five highest bits, and the bits that hold a rank below `rows`. frexp gives the bit length.
        low_bits = np.minimum(np.frexp(ranks)[1] - 5, np.frexp(ranks ^ rows)[1] - 1).clip(0, 16)
        masks = ((1 << low_bits) - 1).astype(np.uint16)
        bases = ((ranks >> low_bits << low_bits) * stride % rows).astype(np.uint32)

        def draw() -> Iterator[np.ndarray]:
            while True:
                start = random.randrange(samples)
                noise = rng.bit_generator.random_raw(block // 4 + 1).view(np.uint16)[:block]
                ids = (masks[start : start + block] & noise).astype(np.uint32)
                ids *= stride
                ids += bases[start : start + block]
                ids -= ids // rows * rows  # numpy vectorizes division, but not %.
                yield from ids.astype(np.int64).reshape(-1, self.batch)

        return draw()

    def gradients(self) -> Iterator[np.ndarray]:
        return values(self.batch, self.dim)

    def all_rows(self, batch: int = LOAD_BATCH) -> list[tuple[np.ndarray, np.ndarray]]:
        """Every id of one table with a value, in batches."""
        chunks = np.split(np.arange(self.table_rows), range(batch, self.table_rows, batch))
        source = values(len(chunks[0]), self.dim)
        return [(ids, next(source)[: len(ids)]) for ids in chunks]


def values(rows: int, dim: int) -> Iterator[np.ndarray]:
    """Endless incompressible `float32[rows, dim]`: views of a random pool at random offsets."""
    offsets = 1 << 18
    pool = np.random.default_rng().standard_normal(rows * dim + offsets, dtype=np.float32)
    starts = iter(lambda: random.randrange(0, offsets, 4), None)
    return (pool[start : start + rows * dim].reshape(rows, dim) for start in starts)
