"""Chooses the steps of an undisturbed run at which to kill the script or a server."""

from __future__ import annotations

from typing import NamedTuple

from evershard._sandbox.plan import AFTER, DURING, EPOCH_END
from evershard._tools.check.starts import Start

_SERVER_KILLS = 3


class Kill(NamedTuple):
    #: The index of a step of the undisturbed run.
    step: int
    pause: str
    where: str

    @property
    def next_step(self) -> int:
        """The index of the step that a restart should begin with."""
        return self.step + (self.pause != DURING)


def epoch_ends(run: Start) -> list[int]:
    """The count of steps at the end of each loop."""
    loops = [step["counts"][1:4] for step in run.shortest]
    return [at for at in range(1, len(loops)) if loops[at] != loops[at - 1]] + [len(loops)] * run.has_ended


def of_script(run: Start) -> list[Kill]:
    """In order. The late ones find state that matters only after a while, such as that of early stopping."""
    count, ends = len(run.shortest), epoch_ends(run)
    # A restart may apply an independent worker's interrupted step twice.
    is_independent = run.shortest[0]["is_independent"]
    inside, end = AFTER if is_independent else DURING, min(ends, default=count)
    found = [Kill(end // 2, inside, "inside an epoch")] if end > 1 + is_independent else []
    if ends:
        found.append(Kill(end - 1, AFTER, "the last of an epoch"))
        found.append(Kill(end, inside, "the first of the next epoch"))
        # Steps that follow it show more than the final model alone.
        late = max((one for one in ends if one < count), default=count)
        if late in run.committed_ends:
            found.append(Kill(late - 1, EPOCH_END, "once the code at the end of its epoch has run"))
        else:
            found.append(Kill(late - 1, AFTER, "the last of a late epoch"))
    found.append(Kill(count - 1 - is_independent, inside, "at the end of the compared steps"))
    distinct = {(one.step, (DURING, AFTER, EPOCH_END).index(one.pause)): one for one in reversed(found)}
    return [one for _, one in sorted(distinct.items()) if one.step < count and (one.next_step < count or run.has_ended)]


def of_servers(run: Start) -> list[int]:
    """Evenly spaced, and each followed by another step."""
    count = len(run.shortest)
    return sorted({(count - 1) * number // (_SERVER_KILLS + 1) for number in range(1, _SERVER_KILLS + 1)})
