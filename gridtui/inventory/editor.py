"""Change the hosts in the text of one file, and leave all other bytes as they are: the interface, and the INI format."""

from __future__ import annotations

import codecs
import re
import shlex
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .ini_file import SECTION, is_plain_text

_LINE = re.compile(r"[^\r\n]*")
_WORD = re.compile(r"""[ \t]*((?:[^\s'"\\#]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+)""")


@dataclass(frozen=True, slots=True)
class Mention:
    """One place where a host or a range is listed. Valid until the text changes."""

    editor: FileEditor
    group: str = ""
    pattern: str = ""
    start: int = 0
    variables: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    """The path in a YAML file; empty for a file in `host_vars`."""

    @property
    def line(self) -> int:
        return self.editor.text.count("\n", 0, self.start) + 1


class FileEditor(ABC):
    def __init__(self, path: Path, original: bytes | None) -> None:
        """`original` is None for a new file."""
        self.path = path
        self.original = original
        self._bom = codecs.BOM_UTF8 if original and original.startswith(codecs.BOM_UTF8) else b""
        self.text = (original or b"").removeprefix(self._bom).decode("utf-8", "surrogateescape")
        match = re.search(r"\r*\n|\r", self.text)
        self.newline = match[0] if match else "\n"

    @property
    def content(self) -> bytes:
        return self._bom + self.text.encode("utf-8", "surrogateescape")

    @abstractmethod
    def mentions(self) -> Iterator[Mention]: ...
    @abstractmethod
    def groups(self) -> set[str]: ...
    @abstractmethod
    def add_host(self, group: str, name: str) -> None: ...
    @abstractmethod
    def remove_host(self, mention: Mention) -> None: ...
    @abstractmethod
    def rename_host(self, mention: Mention, pattern: str) -> None: ...
    @abstractmethod
    def move_host(self, mention: Mention, group: str) -> None:
        """Move a host with its variables and comments."""

    @abstractmethod
    def set_variable(self, mention: Mention, variable: str, value: Any) -> None:
        """None deletes the variable."""

    def splice(self, start: int, end: int, text: str) -> None:
        self.text = self.text[:start] + text + self.text[end:]

    def line_start(self, at: int) -> int:
        return self.text.rfind(self.newline[-1], 0, at) + 1

    def line_end(self, at: int) -> int:
        return next(_LINE.finditer(self.text, at)).end()

    def insert_lines(self, at: int, lines: Sequence[str]) -> None:
        """Insert below the line that contains `at`, or at the top for 0."""
        end = self.line_end(at) if at else 0
        text = self.newline.join(lines)
        self.splice(end, end, self.newline + text if at else text + self.newline)

    def delete_lines(self, start: int, end: int) -> None:
        head = self.text[: self.line_start(start)]
        tail = self.text[self.line_end(end) :]
        self.text = head + tail.partition(self.newline[-1])[2] if tail else head.removesuffix(self.newline)


class IniEditor(FileEditor):
    def mentions(self) -> Iterator[Mention]:
        for group, start in self._host_lines():
            if not SECTION.fullmatch(self.text, start, self.line_end(start)) and (words := self._words(start)):
                variables = tuple(word[1].partition("=")[0] for word in words[1:])
                yield Mention(self, group, words[0][1].strip("'\""), start, variables)

    def groups(self) -> set[str]:
        return {group for group, _ in self._host_lines()}

    def add_host(self, group: str, name: str) -> None:
        starts = [start for line_group, start in self._host_lines() if line_group == group]
        if starts:
            self.insert_lines(starts[-1] + 1, [self.text[self.line_start(starts[-1]) : starts[-1]] + name])
        else:
            end = len(self.text.rstrip())
            self.insert_lines(end, [*([""] if end else []), f"[{group}]", name])

    def remove_host(self, mention: Mention) -> None:
        self.delete_lines(mention.start, mention.start)

    def rename_host(self, mention: Mention, pattern: str) -> None:
        self.splice(*self._words(mention.start)[0].span(1), pattern)

    def move_host(self, mention: Mention, group: str) -> None:
        line = self.text[mention.start : self.line_end(mention.start)]
        self.remove_host(mention)
        self.add_host(group, line)

    def set_variable(self, mention: Mention, variable: str, value: Any) -> None:
        words = self._words(mention.start)
        old = next((word for word in reversed(words) if word[1].startswith(f"{variable}=")), None)
        # Ansible removes the shell's quotes and then reads a Python literal, so the text 1.10 needs quotes of both kinds.
        text = value if isinstance(value, str) and is_plain_text(value) else repr(value)
        quote = '"' if "'" in text else old[1][-1] if old else ""
        text = f"{quote}{text}{quote}" if quote in ("'", '"') and not {quote, "\\"} & set(text) else shlex.quote(text)
        if old and value is None:
            self.splice(*old.span(), "")
        elif old:
            self.splice(*old.span(1), f"{variable}={text}")
        elif value is not None:
            self.splice(words[-1].end(), words[-1].end(), f" {variable}={text}")

    def _host_lines(self) -> Iterator[tuple[str, int]]:
        """The group and position of each header and host in the sections that list hosts."""
        group = "ungrouped"
        for line in re.finditer(r"[^\s\ufeff][^\r\n]*", self.text):
            if section := SECTION.fullmatch(line[0]):
                group = section[1] if section[2] in (None, "hosts") else ""
            if group and line[0][0] not in "#;":
                yield group, line.start()

    def _words(self, at: int) -> list[re.Match[str]]:
        words = []
        end = self.line_end(at)
        while word := _WORD.match(self.text, at, end):
            words.append(word)
            at = word.end()
        return words
