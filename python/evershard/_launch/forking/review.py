"""Between two attempts, a parent reviews whether a fork of its head can still continue the run."""

from __future__ import annotations

import os

from evershard._launch.forking.head import Head
from evershard._launch.forking.orders import Finding
from evershard._launch.forking.progress import Progress
from evershard._run.stored.attempt import Place


class Review:
    def __init__(self, head: Head, progress: Progress, name: str):
        self._head = head
        self._progress = progress
        self._place = progress.read_place(Place(name, int(os.environ.get("RANK", 0)), 0))
        #: The same, if a child has joined there since the last rewind.
        self.joined: Place | None = None
        self._is_own_rewind = False
        self._rewound_to: Place | None = None
        self._losses: list[str] = []
        self._said: set[str] = set()

    def note_child(self, worker: tuple[str, int, int] | None, has_restored: bool) -> None:
        if worker is not None:
            self._place = self.joined = Place(*worker)
        self._is_own_rewind |= has_restored

    def find(self) -> Finding:
        head = self._head
        self._rewound_to = self._progress.find_rewind(self._place)
        self._losses = head.shared.find_losses()
        facts = {
            Finding.REWOUND: self._rewound_to is not None,
            Finding.OWN_REWIND: self._is_own_rewind,
            Finding.CHANGED: self._rewound_to is not None and head.script.has_changed,
            Finding.USED_UP: bool(self._losses),
            Finding.CANNOT_RERUN: bool(head.script.obstacle),
        }
        return Finding(sum(finding for finding, is_true in facts.items() if is_true))

    def explain_rerun(self) -> str:
        """Empty if the cause is another rank's."""
        if self._rewound_to is not None:
            return "runs its script again from the first line, because the run was rewound"
        if self._losses:
            return f"runs its script again from the first line, because the last attempt {self._losses[0]}"
        return ""

    def keep_head(self) -> list[str]:
        """Precedes a fork. Returns what the user must know of it, as predicates."""
        obstacle = self._head.script.obstacle
        messages = []
        if self._rewound_to is not None:
            self._place = self._rewound_to
            self.joined = None
            reason = obstacle or "the script has rewound the run itself, and its source is unchanged"
            messages.append(
                f"keeps the old code and data of its head after a rewind, because {reason}: for a change to count, "
                "start the job again"
            )
        inherited = [one.name for one in self._head.shared.spent_streams if one.is_inherited]
        for loss in [*self._losses, *(f"has read from {name}" for name in inherited)]:
            if loss not in self._said:
                self._said.add(loss)
                messages.append(
                    f"cannot undo that an earlier attempt {loss}: if the training needs that, read it from a file "
                    "that stays, or make it after restart_here()"
                )
        self._is_own_rewind = False
        self._rewound_to = None
        return messages
