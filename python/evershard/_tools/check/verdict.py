"""Finds the first difference between two runs of the script, and says what a check has left out."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from evershard._tools.check import kills
from evershard._tools.check.starts import Start, Step

#: The parts of a step, each before those that it can cause to differ: how a difference reads, and its likely fix.
PARTS = {
    "counts": (
        "the counts of steps and batches differ",
        "Loop over run.epochs(), and end a loop by run.batches(limit=) or run.step. Do not pass fresh=True without "
        "launch_id=, and give the run the same name in each start.",
    ),
    "batch": (
        "the batch differs",
        "Pass the data's own random generator, or an iterator that outlives an epoch, to run.keep(). If "
        "something takes batches from run.batches() early, use commit='manual'.",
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
    "length": (
        "the number of steps differs",
        "What ends the training is lost in a restart. Put the best score and the patience of early stopping in "
        "run.state, or pass their object to run.keep(). Count with run.step and run.epochs().",
    ),
    "model": (
        "the final model differs",
        "The script chooses or changes its final weights by something that a restart loses. Put the best score, the "
        "best epoch and other state of early stopping in run.state, and the best weights in a file.",
    ),
}
_OF_STEP = tuple(part for part in PARTS if part not in ("length", "model"))
RESTART_FIX = (
    "A restart runs the script from its first line, and a finished loop then yields no batch. If it stops with "
    "InexactRestart, follow that message. Put what the run cannot find, or what harmless= excludes, in run.state. "
    "The script must also accept the files of its earlier start."
)
SERVER_FIX = (
    "If a timeout has expired, raise timeout= of connect(), or lease= or step_timeout= of Run. If the script depends "
    "on the time or on bounded reads, remove that. Otherwise the servers have lost or repeated an update: report that "
    "as a bug in Evershard."
)
_SUSPECTS_MAX = 20
#: The parts that depend on how kernels round.
WEIGHTS = ("layers", "optimizer", "rows", "gradients", "kept", "model")
#: The parts that a repeated step has from before its computation.
_INPUTS = ("counts", "batch", "rates", "layers", "optimizer", "rows")


class Difference(NamedTuple):
    """The smallest is the first."""

    index: int  # type: ignore[assignment]
    order: int
    rank: int
    expected: Step
    found: Step
    #: Whether both are from one run.
    is_repetition: bool = False
    #: For the parts that belong to no step.
    detail: str = ""

    @property
    def part(self) -> str:
        return list(PARTS)[self.order]

    def may_be_noise(self, noisy: Collection[str]) -> bool:
        """A repeated step has the same weights, unless its data is as unrepeatable as a stream."""
        return self.part in noisy and (not self.is_repetition or "batch" in noisy)

    @property
    def is_in_rows(self) -> bool:
        return self.part == "rows" or (self.part == "model" and "the tables" in self.detail)

    def describe(self, has_ranks: bool, fix: str | None = None) -> str:
        (what, usual_fix), rank = PARTS[self.part], f" of rank {self.rank}" * has_ranks
        if self.detail:
            text = f"The first difference is at the end{rank}: {what}.\n  {self.detail}"
        else:
            text = f"The first difference is in step {self.expected['counts'][0]}{rank}: {what}."
        if self.part in ("counts", "rates"):
            label = "Restarted" if fix is None else "Disturbed"
            text += f"\n  Undisturbed: {self._value(self.expected)}\n  {label}:   {self._value(self.found)}"
        return f"{text}\nLikely fix: {fix or usual_fix}"

    def _value(self, step: Step) -> str:
        form = "step {}, in loop {}, epoch {}, pass {}, after {} batches"
        return form.format(*step["counts"]) if self.part == "counts" else str(step["rates"])


def differences(expected: Start, found: Start, first: int = 0, is_last: bool = True) -> Iterator[Difference]:
    """`found` should begin with the step at index `first`. If it `is_last`, it should also end like `expected`."""
    for rank in expected.steps.keys() | found.steps.keys():
        old, new = expected.steps.get(rank, [])[first:], found.steps.get(rank, [])
        for at, (one, other) in enumerate(zip(old, new), first):
            yield from _compared(at, rank, one, other, _OF_STEP)
        both, part, detail = first + min(len(old), len(new)), "length", ""
        if len(new) < len(old) and found.has_ended:
            detail = f"The script has ended after {both} steps, but continues there when it is undisturbed."
        elif len(new) > len(old) and expected.has_ended:
            detail = f"The script has continued after {both} steps, but ends there when it is undisturbed."
        elif is_last and len(new) == len(old) and not found.failure:
            model = found.models.get(rank, {})
            names = [name for name, digest in expected.models.get(rank, {}).items() if model.get(name) != digest]
            part, detail = "model", f"It differs in: {', '.join(names)}." * bool(names)
        if detail:
            yield Difference(both, list(PARTS).index(part), rank, {}, {}, detail=detail)


def repetitions(killed: Start, restarted: Start, index: int) -> Iterator[Difference]:
    """Compares an interrupted step with its repetition. They have the same history, so rounding plays no part."""
    for rank, steps in restarted.steps.items():
        for one, other in zip(killed.steps.get(rank, [])[-1:], steps):
            if one["counts"] == other["counts"]:
                yield from (each._replace(is_repetition=True) for each in _compared(index, rank, one, other, _INPUTS))


def suspects(run: Start) -> str:
    """The line that ends the verdict on a restart. It is empty if the run has named no value."""
    names = ", ".join(run.unkept[:_SUSPECTS_MAX]) + ", ..." * (len(run.unkept) > _SUSPECTS_MAX)
    return f"\nThese values change, and the run cannot keep them: {names}" if names else ""


def eviction_fix(run: Start) -> str:
    """Empty unless the run has an eviction rule that depends on timing."""
    return (
        f"The servers apply {', '.join(run.inexact[:_SUSPECTS_MAX])} in background scans, so the moment at which a "
        "row is evicted differs between runs, whatever the script does. For equal runs, evict by steps_to_live alone. "
        "To check the rest of the script, turn these rules off."
    ) * bool(run.inexact)


def gaps(run: Start) -> Iterator[str]:
    """What the verdict "Equal" does not cover."""
    if not kills.epoch_ends(run):
        yield "Not reached: the end of an epoch, so no restart around a validation was checked."
    if not run.has_ended:
        yield (
            "Not reached: the script's end, so early stopping and the choice of a best model were not checked. Raise "
            "--steps, or give the script less data."
        )
    if not run.models:
        yield "Not compared: the final model, because the script exits inside its run or has independent workers."
    if run.inexact:
        yield f"Not guaranteed: equal evictions in a longer run. {eviction_fix(run)}"
    yield "Not compared: the files and logs that the script writes."


def longest_stall(expected: Start, found: Start, first: int) -> float:
    """The most seconds by which a step after index `first` has taken longer than in the undisturbed run."""
    pairs = (pair for rank, old in expected.steps.items() for pair in [*zip(old, found.steps[rank])][first + 1 :])
    return float(max([0, *(new["seconds"] - old["seconds"] for old, new in pairs)]))


def _compared(index: int, rank: int, expected: Step, found: Step, parts: Collection[str]) -> Iterator[Difference]:
    for order, part in enumerate(PARTS):
        if part in parts and expected[part] != found[part]:
            yield Difference(index, order, rank, expected, found)
