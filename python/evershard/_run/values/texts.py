"""Decides which text a run may store. Readers and checkpoints get the state, so it must have no secret.

Safe text is the path of an existing file, or consists of numbers and of words from the script's source. Text that the
script had before its first loop is stored as the place where it was, and a restart reads it there.
"""

from __future__ import annotations

import calendar
import functools
import os
import re
from collections.abc import Callable, Iterable

from evershard._run.values import syntax

#: Plain text, or the label of an initial text in a list.
Piece = str | list[str]

_WORD = re.compile(r"[^\W_]+")
_LETTERS = re.compile(r"[^\W\d_]+")
_NUMBER = re.compile(r"\d{1,9}Z?|\d{1,3}[a-z]|\d{2,8}T\d{2,6}Z?")
_NAME = re.compile(r"([^\W\d_]{1,24})\d{0,4}")
_FRACTION = re.compile(r"(?<=\d\.)\d+")
#: A number by itself that is this long may be a PIN.
_CODE = re.compile(r"\d{6,}")
#: An initial text of this length is never copied, also if the source has it.
_PRIVATE_LENGTH = 12
_LENGTH_MAX = 4096
_REMEMBERED_MAX = 4096


class Texts:
    """`names` returns further safe text, such as the names of the model's layers."""

    def __init__(self, names: Callable[[], Iterable[str]]):
        self._names = names
        self._labels: dict[str, str] = {}
        self._initial: dict[str, str] = {}
        self._unread: list[str] = []
        self.files: set[str] = set()
        self._words: set[str] | None = None
        self._safe: dict[str, list[Piece]] = {}

    def add_initial(self, label: str, text: str) -> None:
        if text and len(text) <= _LENGTH_MAX:
            self._labels.setdefault(text, label)
            self._initial[label] = text

    def add_files(self, paths: Iterable[str]) -> None:
        """Their words are safe."""
        self._unread += set(paths) - self.files
        self.files.update(self._unread)

    def is_plain(self, text: str) -> bool:
        """Whether it consists of numbers and the source's words."""
        if len(text) > _LENGTH_MAX or _CODE.fullmatch(text):
            return False
        words = (word for word in _WORD.findall(_FRACTION.sub("0", text)) if not _NUMBER.fullmatch(word))
        return all((name := _NAME.fullmatch(word)) and self._has_word(name[1]) for word in words)

    def encode(self, text: str) -> list[Piece] | None:
        """None if it may be a secret."""
        if (pieces := self._safe.get(text)) is None and (pieces := self._split(text)) is not None:
            if len(self._safe) >= _REMEMBERED_MAX:
                self._safe.clear()
            self._safe[text] = pieces
        return pieces

    def decode(self, pieces: list[Piece]) -> str | None:
        """None if the script no longer has one of the initial texts."""
        parts = [piece if isinstance(piece, str) else self._initial.get(piece[0]) for piece in pieces]
        return None if None in parts else "".join(filter(None, parts))

    def _split(self, text: str) -> list[Piece] | None:
        if len(text) > _LENGTH_MAX:
            return None
        if len(text) < _PRIVATE_LENGTH and self.is_plain(text):
            return [text]
        if os.path.exists(text):
            return [text]
        if text in self._labels:
            return [[self._labels[text]]]
        inner = max((known for known in self._labels if known in text), key=len, default="")
        if len(inner) < _PRIVATE_LENGTH and self.is_plain(text):
            return [text]
        if len(inner) < 3:
            return None
        before, after = map(self._split, text.split(inner, 1))
        return None if before is None or after is None else [*before, [self._labels[inner]], *after]

    def _has_word(self, word: str) -> bool:
        if self._words is None:
            self._words = set(_LETTERS.findall(" ".join((*self._names(), *calendar.month_abbr, *calendar.day_abbr))))
        while word not in self._words and self._unread:
            self._words |= _words_of(self._unread.pop(0))
        return word in self._words


@functools.lru_cache(maxsize=256)
def _words_of(path: str) -> frozenset[str]:
    return frozenset(_LETTERS.findall(syntax.text_of(path)))
