"""Reports each module that is imported from a source file, before its importer can use it."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

#: Each function that selects files, with the one that gets their modules.
_listeners: list[tuple[Callable[[str], bool], Callable[[ModuleType], None]]] = []


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for selects, notify in list(_listeners):
            if selects(self.path):
                notify(module)


class _Finder:
    """Directly precedes Python's own finder, and finds the same."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.origin is None or type(spec.loader) is not SourceFileLoader:
            return None
        if not any(selects(spec.origin) for selects, _ in _listeners):
            return None
        spec.loader = _Loader(name, spec.origin)
        return spec


def listen(selects: Callable[[str], bool], notify: Callable[[ModuleType], None]) -> Callable[[], None]:
    """`notify` runs on the importing thread. Returns the function that ends this."""
    if _Finder not in sys.meta_path and PathFinder in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)
    _listeners.append((selects, notify))

    def stop() -> None:
        with contextlib.suppress(ValueError):
            _listeners.remove((selects, notify))
            if not _listeners:
                sys.meta_path.remove(_Finder)

    return stop
