"""Stops a restart that would put a stored value into the wrong place, or silently ignore what its user has changed.

A script may compute another first value in each start, such as a random offset. So that counts only if the user has
given it: the source differs from that of the last start, or the value is on the command line or among parsed flags.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence

from evershard._run.values import syntax
from evershard._run.values.kinds import Kind
from evershard._run.values.records import Entry, Flag
from evershard._run.values.slots import Slot, looks_chosen
from evershard._run.values.watching import Watcher
from evershard._run.values.writing import Writer
from evershard._torch.compat import variables


def first_of(slot: Slot) -> object:
    """A stored format: its first number, the path of a file that the run has made, or else a list with its class."""
    is_number = slot.first is None or type(slot.first) in (bool, int, float)
    if slot.is_output and not slot.is_rebound:
        return str(slot.first)
    return slot.first if is_number else [getattr(slot.first_traits, "name", "")]


def outputs(watcher: Watcher) -> list[Slot]:
    """The paths that the script loads, and that have no file yet. A restart needs them once the run has made one."""
    names = {name for path in watcher.judge.files for _, name in syntax.of_file(path).loaded}
    paths = (slot for slot in watcher.slots() if slot.traits.kind is Kind.TEXT and slot.name in names)
    found = [slot for slot in paths if watcher.judge.rules_of(slot).is_loaded and not has_file(slot.first)]
    for slot in found:
        slot.is_output = True
    return found


def has_file(path: object) -> bool:
    return os.path.exists(text := str(path)) and not (os.path.isdir(text) and not os.listdir(text))


def problems(
    entries: Sequence[Entry], firsts: Mapping[str, object], watcher: Watcher, writer: Writer, is_resized: bool
) -> Iterator[tuple[str, str]]:
    """Each cause with its remedy. `firsts` has `first_of` for the entries, by their places."""
    slots = watcher.slots()
    given = _given(slots)
    stored = [(entry, writer.slot_of(entry)) for entry in entries if writer.wants(entry)]
    unchanged = set(slots).difference(slot for _, slot in stored)
    for entry, slot in stored:
        label, name, title = entry.names
        old = firsts.get(entry.place, [])
        if slot is None:
            near = (one for one in unchanged if one.owner.holder.label == label or one.name == name)
            alike = (one for one in near if first_of(one) == old and not watcher.judge.rules_of(one).is_constant)
            if writer.is_edited and (other := min((one.title for one in alike), default="")):
                cause = f"has no place for the stored {title}, which the script may have renamed to {other}"
                yield cause, f"restore its name, or pass harmless=[{title!r}] if it is gone"
        elif is_resized and watcher.judge.rules_of(slot).is_summed and entry.record.tree not in ("0", "0.0"):
            cause = f"has another number of ranks, so the sum of {title} over them would be wrong"
            yield cause, f"continue with the former number, or pass harmless=[{title!r}] if it may start again"
        elif type(old) is not list and (new := first_of(slot)) != old and not (slot.is_from_model or is_resized):
            # A path with a time or a random id may contain any number by chance.
            words = (one for one in given if type(one) is str and one.strip("0123456789abcdef.-"))
            is_given = new in given or any(one in str(new) and one not in str(old) for one in words)
            is_chosen = type(new) is not list and looks_chosen(new) and json.dumps(new) != entry.record.tree
            if (writer.is_edited or is_given) and is_chosen and not entry.flags & Flag.SETTING:
                cause = f"has stored {title}, which began as {old!r}, but the script now begins with {new!r}"
                yield cause, f"begin with the former value, or pass harmless=[{title!r}] to use the new one"


def _given(slots: Sequence[Slot]) -> list[object]:
    given: list[object] = [part for word in sys.argv[1:] for part in word.split("=")]
    for word in list(given):
        with contextlib.suppress(ValueError):
            given.append(float(str(word)))
    for slot in slots:
        if (traits := slot.owner.holder.traits) is not None and variables.derives(traits.of, argparse.Namespace):
            given += [slot.first] * (type(slot.first) in (bool, int, float, str))
    return given
