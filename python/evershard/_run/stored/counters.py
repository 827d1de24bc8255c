"""What ``run.step`` and ``run.batch`` were in the code before each loop, so that a restart can repeat that code.

A *history* is a stored format, which each commit copies. Its text has a word for each sequence of equal loops:
``3*50,100`` stands for three loops, each of which follows 50 further steps and a loop of 100 batches. ``3*`` stands for
three that have no record.
"""

from __future__ import annotations

from typing import NamedTuple

#: How many loops it covers, the steps of its last record, and its text.
History = tuple[int, int, str]
EMPTY: History = (0, 0, "")


class Counters(NamedTuple):
    steps: int
    batches: int


def extended(history: History, loop: int, counters: Counters | None) -> History:
    """Adds the record of a loop, unless the history covers that one already."""
    length, steps, text = history
    if loop < length:
        return history
    if counters is None:
        return loop + 1, steps, _with_word(text, loop + 1 - length, "")
    if loop > length:
        text = _with_word(text, loop - length, "")
    return loop + 1, counters.steps, _with_word(text, 1, f"{counters.steps - steps},{counters.batches}")


def records_of(history: History) -> dict[int, Counters]:
    """By the number of the loop."""
    found = {}
    first = steps = 0
    for word in history[2].split():
        count, _, record = word.partition("*")
        for loop in range(first, first + int(count)) if record else ():
            further, batches = map(int, record.split(","))
            steps += further
            found[loop] = Counters(steps, batches)
        first += int(count)
    return found


def _with_word(text: str, count: int, record: str) -> str:
    head, _, last = text.rpartition(" ")
    if last.endswith(f"*{record}"):
        return f"{head} {int(last.partition('*')[0]) + count}*{record}"
    return f"{text} {count}*{record}"
