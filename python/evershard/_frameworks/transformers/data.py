"""What a restart of the ``Trainer`` of transformers needs of its collator and its loader."""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Iterator
from typing import Any

from evershard._frameworks.transformers import private as transformers
from evershard._run.loaders.generators import KINDS, Generators, set_state, state_of
from evershard._run.loaders.loader_traits import batch_size_of, length_of
from evershard._run.stored.position import INSIDE, Position


def generators_of_collator(trainer: Any, seeks: bool, say: Callable[[str], None]) -> dict[str, object]:
    """By label. Evaluations draw from these too, so the run keeps them as it keeps the global ones."""
    args = trainer.args
    collator = trainer.data_collator
    if seeks or not args.dataloader_num_workers:
        transformers.seed_collator(collator)
    attributes = getattr(collator, "__dict__", {}).items()
    found = {f"collator.{name}": one for name, one in attributes if _is_generator(one)}
    if (found or transformers.has_seed(collator)) and args.dataloader_persistent_workers and not seeks:
        say(
            "cannot keep the generator of its collator with dataloader_persistent_workers, so a restart draws other "
            "random numbers: pass seek=True to run_trainer(), or remove that option"
        )
    # Workers start each epoch with a copy.
    return {} if args.dataloader_num_workers else found


@contextlib.contextmanager
def keeping_after_replay(generators: Generators, late: dict[str, object]) -> Iterator[None]:
    """Surrounds the replay of an epoch whose state lacks these generators. They continue where it leaves them."""
    initial = {label: state_of(one) for label, one in late.items()}
    yield
    for label, generator in late.items():
        replayed = state_of(generator)
        set_state(generator, initial[label])
        generators.add(label, generator)
        set_state(generator, replayed)
    late.clear()


def regroup(at: Position, loader: object, say: Callable[[str], None]) -> None:
    """Counts the trained samples of an epoch in batches of today's size, for a step that has as many as before."""
    start = at.start
    if start is None or at.moment != INSIDE or at.loader is not None:
        return
    old = start.get("batch_size")
    new = batch_size_of(loader)
    if old is None or new is None or old == new:
        return
    length = length_of(loader)
    count = length if length is not None and at.batches == start["length"] else math.ceil(at.batches * old / new)
    start.update({"batch_size": new, "length": length, "first": None, "last": None})
    at.enter_loop(start, count)
    say(f"has batches of {new} samples instead of {old}, and continues after batch {count} of those")


def _is_generator(value: object) -> bool:
    return isinstance(value, KINDS) and not isinstance(value, random.SystemRandom)
