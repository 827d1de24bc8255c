"""Chooses where to kill the script, and finds the first difference between its runs."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from evershard._check.starts import Start, Step

#: The parts of a step, each before those that it can cause to differ: how a difference reads, and its likely fix.
PARTS = {
    "counts": (
        "the counts of steps and batches differ",
        "Loop over run.epochs(), and end a loop by run.batches(limit=) or run.step, not by islice() or a counter. Do "
        "not pass fresh=True without launch_id=, and give the run the same name in each start.",
    ),
    "batch": (
        "the batch differs",
        "Pass the data's own random generator, or an iterator that outlives an epoch, to run.keep(). Put a list that "
        "changes in place in run.state. If something takes batches from run.batches() early, use commit='manual'.",
    ),
    "rates": (
        "the optimizer's learning rates differ",
        "Compute the rate from run.step or run.state, or create a scheduler of run.optimizer before the first loop.",
    ),
    "layers": (
        "the layers differ",
        "The script changes parameters between steps, or has a second optimizer. Pass what that depends on to "
        "run.keep(), or put it in run.state.",
    ),
    "optimizer": (
        "the optimizer's state differs",
        "The script changes or resets it, depending on something that a restart loses: use run.step or run.state for "
        "that. An optimizer's state_dict() must cover all that it remembers.",
    ),
    "rows": (
        "the rows differ",
        "The script writes to a table outside run.optimizer.step(), and a restart repeats or skips that. Or it looks "
        "up ids that depend on something which is not in the batch: put that in run.state.",
    ),
    "gradients": (
        "the gradients differ, although the batch, the layers, the optimizer and the rows were equal",
        "The step depends on something that a restart loses. Use run.step instead of a counter, put other variables in "
        "run.state, and pass objects and random generators to run.keep(). batches(staleness=1) also causes this.",
    ),
    "kept": (
        "the model's buffers or a kept module differ",
        "Their update depends on something that a restart loses: use run.step, run.state or run.keep() for it.",
    ),
}
#: The parts that depend on how kernels round.
WEIGHTS = ("layers", "optimizer", "rows", "gradients", "kept")
#: The parts that a repeated step has from before its computation.
_INPUTS = ("counts", "batch", "rates", "layers", "optimizer", "rows")


class Kill(NamedTuple):
    """In the step at `index` of the undisturbed run."""

    index: int  # type: ignore[assignment]
    is_committed: bool
    where: str


class Difference(NamedTuple):
    """The smallest is the first."""

    index: int  # type: ignore[assignment]
    order: int
    rank: int
    expected: Step | None
    found: Step | None
    #: Whether both are from one run.
    is_repetition: bool = False

    @property
    def part(self) -> str:
        return list(PARTS)[self.order]

    def may_be_noise(self, noisy: Collection[str]) -> bool:
        """A repeated step has the same weights, unless its data is as unrepeatable as a stream."""
        return self.part in noisy and (not self.is_repetition or "batch" in noisy)

    def describe(self, has_ranks: bool) -> str:
        step, (what, fix) = self.expected or self.found or {}, PARTS[self.part]
        text = f"The first difference is in step {step['counts'][0]}{f' of rank {self.rank}' * has_ranks}: {what}."
        if self.part in ("counts", "rates"):
            text += f"\n  Undisturbed: {self._value(self.expected)}\n  Restarted:   {self._value(self.found)}"
        return f"{text}\nLikely fix: {fix}"

    def _value(self, step: Step | None) -> str:
        if step is None:
            return "the script has ended"
        form = "step {}, in loop {}, epoch {}, pass {}, after {} batches"
        return form.format(*step["counts"]) if self.part == "counts" else str(step["rates"])


def kills(run: Start) -> list[Kill]:
    """One inside the first loop, and one on each side of the code that follows that loop."""
    steps = min(run.steps.values(), key=len)
    loops = [step["counts"][1:4] for step in steps]
    end = next((at for at, loop in enumerate(loops) if loop != loops[0]), len(steps))
    # A restart may apply an independent worker's interrupted step twice.
    is_independent = steps[0]["is_independent"]
    found = [Kill(end // 2, is_independent, "inside an epoch")] if end > 1 + is_independent else []
    if end < len(steps) or not run.was_killed:
        found.append(Kill(end - 1, True, "at the end of an epoch"))
    if end < len(steps):
        found.append(Kill(end, is_independent, "at the start of the next epoch"))
    return found


def differences(expected: Start, found: Start, first: int) -> Iterator[Difference]:
    """`found` should begin with the step at index `first`."""
    for rank in expected.steps.keys() | found.steps.keys():
        old, new = expected.steps.get(rank, [])[first:], found.steps.get(rank, [])
        for at, (one, other) in enumerate(zip(old, new), first):
            yield from _compared(at, rank, one, other, PARTS)
        both = min(len(old), len(new))
        if len(old) != len(new) and not (found if len(new) == both else expected).was_killed:
            yield Difference(first + both, 0, rank, next(iter(old[both:]), None), next(iter(new[both:]), None))


def repetitions(killed: Start, restarted: Start, index: int) -> Iterator[Difference]:
    """Compares an interrupted step with its repetition. They have the same history, so rounding plays no part."""
    for rank, steps in restarted.steps.items():
        for one, other in zip(killed.steps.get(rank, [])[-1:], steps):
            if one["counts"] == other["counts"]:
                yield from (each._replace(is_repetition=True) for each in _compared(index, rank, one, other, _INPUTS))


def _compared(index: int, rank: int, expected: Step, found: Step, parts: Collection[str]) -> Iterator[Difference]:
    for order, part in enumerate(PARTS):
        if part in parts and expected[part] != found[part]:
            yield Difference(index, order, rank, expected, found)
