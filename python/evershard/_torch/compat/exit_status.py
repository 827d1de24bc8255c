"""Tells an exit handler whether ``SystemExit`` ends the process with status 1. Python has no interface for that."""

from __future__ import annotations

import sys
import threading
from types import CodeType
from typing import NoReturn

#: The ids of ``sys.monitoring`` that no kind of tool has reserved.
_TOOLS = (4, 3)


class ExitStatus:
    """Before Python 3.12, it sees only calls of ``sys.exit``."""

    def __init__(self) -> None:
        self.is_failure = False
        if sys.version_info >= (3, 12):
            for tool in [one for one in _TOOLS if sys.monitoring.get_tool(one) is None][:1]:
                sys.monitoring.use_tool_id(tool, "evershard")
                sys.monitoring.register_callback(tool, sys.monitoring.events.PY_UNWIND, self._note_unwinding)
                sys.monitoring.set_events(tool, sys.monitoring.events.PY_UNWIND)
                return
        self._replace_exit()

    def _note(self, code: object) -> None:
        """Python prints a code that is no number, and exits with 1."""
        self.is_failure = code % 256 == 1 if isinstance(code, int) else code is not None

    def _note_unwinding(self, _code: CodeType, _offset: int, error: BaseException) -> None:
        if isinstance(error, SystemExit) and _is_main_thread() and sys._getframe(1).f_back is None:
            self._note(error.code)

    def _replace_exit(self) -> None:
        note = self._note

        class Exit(SystemExit):
            def __getattribute__(self, name: str) -> object:
                value = super().__getattribute__(name)
                # Only the exiting interpreter reads it without a frame. The script may catch the exception.
                if name == "code" and sys._getframe().f_back is None:
                    note(value)
                return value

            def __reduce__(self) -> tuple[type[SystemExit], tuple[object, ...]]:
                return SystemExit, self.args

        def exit(code: object = None, /) -> NoReturn:
            raise Exit() if code is None else Exit(code)

        Exit.__name__ = Exit.__qualname__ = "SystemExit"
        sys.exit = exit


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
