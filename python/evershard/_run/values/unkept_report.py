"""The message that names the values which a restart would reset, with the lines that would keep them."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence

from evershard._run.values.census import Means, Value

_LISTED_MAX = 5
#: A script that keeps inventing values gets no more messages than this.
_MESSAGES_MAX = 5


def check_option(harmless: object) -> None:
    if not isinstance(harmless, (list, tuple, set)) or not all(isinstance(one, str) for one in harmless):
        raise TypeError(f"harmless= takes a list of names, such as ['loss_sum', 'model.cache'], not {harmless!r}")


class Report:
    """Names each value once. `say` prints, and is None on a rank that does not."""

    def __init__(self, say: Callable[[str], None] | None, harmless: Iterable[str], has_trainer: bool):
        self._say = say
        self._has_trainer = has_trainer
        self.is_wanted = say is not None and "*" not in harmless
        # A name also covers the parts of its value.
        self._harmless = [re.compile(re.escape(one).replace(r"\*", ".*") + r"($|[.\[])") for one in harmless]
        self._named: set[str] = set()
        #: The names of each message so far.
        self.messages: list[list[str]] = []

    def add(self, values: Iterable[Value], run: str) -> None:
        """`run` is the script's name for its run."""
        new = {one.name: one for one in values if one.name not in self._named}
        self._named.update(new)
        found = [one for name, one in new.items() if not any(pattern.match(name) for pattern in self._harmless)]
        if found and self._say is not None and len(self.messages) < _MESSAGES_MAX:
            self.messages.append([one.name for one in found])
            self._say(self._describe(found, run))

    def give_up(self, error: Exception) -> None:
        if self._say is not None:
            self._say(f"cannot look for values that a restart would reset ({error!r}): use evershard.check_resume")

    def _describe(self, found: Sequence[Value], run: str) -> str:
        listed = found[:_LISTED_MAX]
        names = [one.name for one in listed]
        rest = f" and {len(found) - len(listed)} more" if len(found) > len(listed) else ""
        they = "it" if len(found) == 1 else "them"
        if self._has_trainer:
            remedy = ["pass this to run_trainer():", *_trainer_lines(listed)]
        else:
            remedy = ["add this before the first loop:", *(_line(one, run) for one in listed)]
        call = "run_trainer()" if self._has_trainer else "Run"
        return (
            f"does not keep {', '.join(names)}{rest}, so a restart would reset {they}. To keep {they}, "
            + "\n    ".join(remedy)
            + f"\n  If the script recomputes {they}, or no result depends on {they}, pass "
            + f"harmless={json.dumps(names)} to {call}."
        )


def _line(value: Value, run: str) -> str:
    name = value.name
    owner, _, attribute = name.rpartition(".")
    if value.means is Means.KEEP:
        return f"{run}.keep({name})"
    if value.means is Means.KEEP_ITERATOR:
        return f"{name} = {run}.keep({name})"
    if value.means is Means.BUFFER:
        return f'{owner}.register_buffer("{attribute}", {name})  # without persistent=False'
    key = attribute if attribute.isidentifier() else name
    return f"{run}.state[{json.dumps(key)}] = {name}  # and use this entry in its place"


def _trainer_lines(values: Sequence[Value]) -> list[str]:
    entries = []
    others = []
    for value in values:
        owner, _, attribute = value.name.rpartition(".")
        if value.means is Means.KEEP or (value.means is Means.REFILL and not owner):
            entries.append(value.name)
        elif value.means is Means.KEEP_ITERATOR:
            others.append(f"# Replace the iterator {value.name} by a value that follows from the trainer's step.")
        elif owner and attribute.isidentifier():
            entries.append(f'({owner}, "{attribute}")')
        else:
            others.append(f'# Make {value.name} an attribute of a callback, and list (callback, "name") in keep=.')
    return [f"keep=[{', '.join(entries)}]"] * bool(entries) + others
