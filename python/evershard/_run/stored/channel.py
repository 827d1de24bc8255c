"""A socket over which two processes of a run keep each other informed."""

from __future__ import annotations

import contextlib
import json
import socket
from typing import Any

_LINE_BYTES_MAX = 1 << 16
_FIELDS_MAX = 32


class Channel:
    """Each line is empty or a JSON object, whose fields replace those of earlier lines. No call blocks."""

    def __init__(self, connection: socket.socket):
        connection.setblocking(False)
        self.socket = connection
        #: The latest value of each field that the other side has sent.
        self.heard: dict[str, Any] = {}
        #: Whether the other side has closed the socket, or has sent something else than such lines.
        self.has_ended = False
        self._partial = b""

    def say(self, **fields: object) -> None:
        """A failure shows on the receiving side, as the channel's end or its silence."""
        with contextlib.suppress(OSError):
            self.socket.send(json.dumps(fields).encode() + b"\n", socket.MSG_NOSIGNAL)

    def receive(self) -> bool:
        """Returns whether anything has arrived."""
        try:
            data = self.socket.recv(_LINE_BYTES_MAX)
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        *lines, self._partial = (self._partial + data).split(b"\n")
        is_valid = all(self._take(line) for line in lines if line) and len(self._partial) <= _LINE_BYTES_MAX
        self.has_ended |= not (data and is_valid)
        return bool(data)

    def _take(self, line: bytes) -> bool:
        try:
            fields = json.loads(line)
        except (ValueError, RecursionError):
            return False
        if not isinstance(fields, dict) or len(self.heard.keys() | fields.keys()) > _FIELDS_MAX:
            return False
        self.heard.update(fields)
        return True
