"""What ``check_resume`` asks of one start of the script, and the files in which its ranks answer::

RANK.steps    a line for each step
RANK.ends     the count of those steps at each commit without a step, which ends an epoch
RANK.model    digests of the model at the last compared step, or at the end of each run and of the process
RANK.unkept   the names of the values that change and cannot be kept, as the run has printed them
RANK.inexact  the tables' eviction rules that depend on the moment of a scan
RANK.paused   the number of ranks. This one waits to be killed
N.waiting     a rank is about to commit step N. The check creates N.ready, kills a server, and creates N.killed
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from evershard._sandbox import sandbox

#: Where a rank pauses: before the commit of its last step, after that commit, before the following commit, or like
#: `AFTER` once it has described the model.
DURING, AFTER, EPOCH_END, FINAL = "during", "after", "epoch end", "final"
FILE = "start.json"


class Plan(NamedTuple):
    #: The directory of the answers.
    output: str
    steps: int
    pause: str
    #: The indices of the steps in which a server is killed.
    server_kills: Sequence[int]
    #: The process of the check.
    pid: int


def read() -> Plan | None:
    """None outside ``check_resume``."""
    root = os.environ.get(sandbox.VARIABLE)
    return Plan(*json.loads(Path(root, FILE).read_text())) if root and Path(root, FILE).exists() else None
