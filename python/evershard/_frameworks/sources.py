"""Stops a start whose trainer has other data or arguments than those that have trained the run.

A finished run skips all of its loops, so their own comparison never sees the data.
"""

from __future__ import annotations

import contextlib
import json
import os
import zlib
from collections.abc import Mapping

from evershard._run.loaders import samples
from evershard._run.loaders.checksums import checksum
from evershard._run.start.driver import Controls

_LENGTH = "the number of samples"
_CHECKSUM = "the checksum of the data"
_NAME = "the checksum of data="
_REMEDY = "give each fold or trial its own name, or pass a new stage= to train these weights further"


def checksum_of_name(data: object) -> str | None:
    """Of the option ``data=``."""
    if data is None:
        return None
    with contextlib.suppress(TypeError):
        return f"{zlib.crc32(json.dumps(data, sort_keys=True, default=os.fspath).encode()):08x}"
    if sample := samples.sample_of(data):
        return f"{checksum([samples.count_of(data), samples.without_folders(sample)], reads_device=False):08x}"
    raise TypeError(f"data= cannot identify this {type(data).__name__}: pass a name or a list of files")


class Sources:
    """`trained` is part of the trainer's state. Its keys and values are a stored format."""

    def __init__(self, named: str | None):
        self._named = named
        self.current: dict[str, str] = {}
        #: What the start that took the last step had. Empty before that step, and after release 0.8.0.
        self.trained: dict[str, str] = {}
        self._has_stepped = False

    def describe(self, dataset: object, arguments: Mapping[str, object]) -> None:
        """Precedes the training."""
        self.current = {name: repr(value) for name, value in arguments.items()}
        if self._named is not None:
            self.current[_NAME] = self._named
            return
        found = dict(zip((_LENGTH, _CHECKSUM), samples.describe(dataset)))
        self.current.update({name: str(value) for name, value in found.items() if value is not None})

    def note_step(self, controls: Controls) -> None:
        """Precedes the commit of a step."""
        if not self._has_stepped:
            self._has_stepped = True
            self._compare(controls, may_grow=True)
            self.trained = self.current

    def finish(self, controls: Controls) -> None:
        """Follows the training. If this start has taken no step, its model is that of an earlier one."""
        if not self._has_stepped:
            self._compare(controls, may_grow=False)
            if not self.trained.keys() & self.current.keys() & {_CHECKSUM, _NAME}:
                remedy = "name the data with run_trainer(data=)"
                controls.say(f"cannot compare its data with that of its last step: {remedy}")
                controls.differences.note_unchecked(remedy)

    def _compare(self, controls: Controls, may_grow: bool) -> None:
        """With another number of ranks, a script may choose other arguments, and give each rank other data."""
        if controls.is_resized():
            return
        facts = {key: (key, old, self.current[key]) for key, old in self.trained.items() if key in self.current}
        data = [facts.pop(key) for key in (_LENGTH, _CHECKSUM, _NAME) if key in facts]
        has_grown = bool(data) and data[0][0] == _LENGTH and int(data[0][2]) > int(data[0][1])
        if not (may_grow and has_grown):
            controls.differences.compare_data(data, f"{_REMEDY}. If the data is the same, name it with data=")
        if changes := [f"{key} was {old} and is now {new}" for key, old, new in facts.values() if old != new]:
            controls.differences.stop("settings", f"has other arguments than before ({'; '.join(changes)})", _REMEDY)
