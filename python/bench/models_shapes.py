"""The four models of `make bench-models`: their tables, batches and layers."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import large_steps
import models_layers
import numpy as np
from large_steps import zipf
from torch import nn

#: The categorical features of Criteo's click logs, in the order of their sizes, with at most ten million rows each.
CRITEO = (3, 4, 10, 14, 36, 63, 108, 155, 976, 1543, 2209, 7122, 7424, 11_938, 12_973, 17_295, 20_265, 39_060)
CLICK_ROWS = (*CRITEO, 405_282, 590_152, 3_067_956, *5 * [10_000_000])
CATALOG_ROWS = 10_000_000
EVENT_ROWS = (20_000_000, 100)
GRAM_ROWS = 20_000_000
#: Items in a history of `sasrec`, and the negatives that a batch shares.
HISTORY = 200
NEGATIVES = 1024
#: Events of a user in `hstu`, and tokens of a text in `ngram`.
SEQUENCE = 2048
HASHES = 4


class Drawn(NamedTuple):
    """One batch."""

    #: Of each lookup.
    ids: list[np.ndarray]
    target: np.ndarray


def clicks(rng: np.random.Generator, samples: int) -> Drawn:
    return Drawn([zipf(rng, rows, samples) for rows in CLICK_ROWS], rng.integers(2, size=samples).astype(np.float32))


def histories(rng: np.random.Generator, samples: int) -> Drawn:
    """The negatives are uniform, so most of their rows are new. The items themselves are the target."""
    items = zipf(rng, CATALOG_ROWS, samples * (HISTORY + 1)).reshape(samples, -1)
    return Drawn([items, rng.integers(CATALOG_ROWS, size=NEGATIVES)], np.zeros(samples, np.float32))


def events(rng: np.random.Generator, samples: int) -> Drawn:
    ids = [zipf(rng, rows, samples * SEQUENCE).reshape(samples, -1) for rows in EVENT_ROWS]
    return Drawn(ids, rng.integers(2, size=(samples, SEQUENCE)).astype(np.float32))


def texts(rng: np.random.Generator, samples: int) -> Drawn:
    """The n-grams are those of other tokens with the same distribution, which changes no cost."""
    (hashes,) = large_steps.grams(rng, samples * SEQUENCE)
    tokens = zipf(rng, models_layers.VOCABULARY, samples * (SEQUENCE + 1)).reshape(samples, -1)
    return Drawn([(hashes % GRAM_ROWS).reshape(samples, SEQUENCE, HASHES)], tokens)


class Shape(NamedTuple):
    #: Of each table.
    rows: tuple[int, ...]
    dim: int
    #: The table of each lookup.
    lookups: tuple[int, ...]
    draw: Callable[[np.random.Generator, int], Drawn]
    #: Takes `dim` and the size.
    layers: Callable[[int, float], nn.Module]
    #: In one rank's batch. The batch on a CPU is smaller, so that three replicas fit on a small machine.
    gpu_samples: int
    cpu_samples: int
    #: Stands for a GPU's time for a step with `cpu_samples`.
    sleep_ms: float
    #: The timed steps of a turn.
    steps: int
    #: The batches of one step.
    passes: int = 1


SHAPES = {
    "dlrm": Shape(
        rows=CLICK_ROWS,
        dim=64,
        lookups=tuple(range(len(CLICK_ROWS))),
        draw=clicks,
        layers=partial(models_layers.ClickLayers, len(CLICK_ROWS)),
        gpu_samples=4096,
        cpu_samples=1024,
        sleep_ms=5,
        steps=600,
    ),
    "sasrec": Shape(
        rows=(CATALOG_ROWS,),
        dim=256,
        lookups=(0, 0),
        draw=histories,
        layers=models_layers.NextItemLayers,
        gpu_samples=256,
        cpu_samples=32,
        sleep_ms=15,
        steps=300,
    ),
    "hstu": Shape(
        rows=EVENT_ROWS,
        dim=128,
        lookups=(0, 1),
        draw=events,
        layers=models_layers.ActionLayers,
        gpu_samples=32,
        cpu_samples=32,
        sleep_ms=187,
        steps=150,
    ),
    "ngram": Shape(
        rows=(GRAM_ROWS,),
        dim=128,
        lookups=(0,),
        draw=texts,
        layers=partial(models_layers.LanguageLayers, HASHES),
        gpu_samples=16,
        cpu_samples=4,
        sleep_ms=275,
        steps=120,
        passes=4,
    ),
}
