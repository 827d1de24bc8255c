"""Zipf distributions over billions of ids: expected counts, and samples."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

BUCKETS = 8192


@dataclass(frozen=True)
class Popularity:
    """Ids from 0, the most popular first, in buckets whose ids are about equally likely."""

    #: Bucket i holds the ids from `edges[i]` up to `edges[i + 1]`.
    edges: np.ndarray
    #: The probability of one id of each bucket.
    chances: np.ndarray

    @staticmethod
    def zipf(rows: int, exponent: float) -> Popularity:
        edges = np.unique(np.r_[np.geomspace(1, rows, BUCKETS).astype(np.int64).clip(1, rows) - 1, rows])
        weights = ((edges[:-1] + edges[1:] + 1) / 2) ** -exponent
        return Popularity(edges, weights / (weights @ np.diff(edges)))

    def part(self, index: int, parts: int) -> Popularity:
        """Only the ids with the remainder `index`, renumbered. Their probabilities stay, and add up to less than 1."""
        return Popularity((self.edges - index + parts - 1) // parts, self.chances)

    def distinct(self, draws: float) -> float:
        """The expected number of different ids among `draws`."""
        with np.errstate(divide="ignore"):
            return float(np.diff(self.edges) @ -np.expm1(draws * np.log1p(-self.chances)))

    def draws_for(self, distinct: float) -> float:
        """The number of draws that are expected to have so many different ids."""
        low, high = 0.0, 200.0
        for _ in range(60):
            middle = (low + high) / 2
            low, high = (middle, high) if self.distinct(np.expm1(middle)) < distinct else (low, middle)
        return float(np.expm1(low))

    def misses(self, draws: float, cached: float) -> float:
        """The different ids among `draws` that are not among the `cached` most recently drawn ones."""
        earlier = self.draws_for(cached)
        return self.distinct(earlier + draws) - self.distinct(earlier)

    def sampler(self, rng: np.random.Generator) -> Sampler:
        return Sampler(self.edges, np.cumsum(np.diff(self.edges) * self.chances), rng)


@dataclass(frozen=True)
class Sampler:
    edges: np.ndarray
    cumulative: np.ndarray
    rng: np.random.Generator

    def distinct(self, draws: int) -> np.ndarray:
        """The different ids among `draws`. A part gets only its share of the draws."""
        mass = self.cumulative[-1]
        points = self.rng.random(self.rng.binomial(draws, min(mass, 1.0))) * mass
        buckets = np.searchsorted(self.cumulative, np.sort(points), side="right")
        return np.unique(self.rng.integers(self.edges[buckets], self.edges[buckets + 1]))
