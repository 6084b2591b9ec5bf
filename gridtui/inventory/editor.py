"""Change the hosts in the text of one file, and leave all other bytes as they are.

This module has the interface of an editor, and the editor for the INI format. A *position* is an index into the text.
"""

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

_REST_OF_LINE = re.compile(r"[^\r\n]*")
_LINE_CONTENT = re.compile(r"[^\s\ufeff][^\r\n]*")
"""A line that is not blank, without its indentation."""
_WORD = re.compile(r"""[ \t]*(?P<word>(?:[^\s'"\\#]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+)""")
"""A word as the shell reads it, such as `name="a b"`, with the spaces before it. A comment is not a word."""


@dataclass(frozen=True, slots=True)
class Mention:
    """One place where a host or a range is listed. Valid until the text changes."""

    editor: FileEditor
    group: str = ""
    pattern: str = ""
    """The host or range as it is written: `web1`, `web[1:3]:2222`."""
    start: int = 0
    """Its position in the editor's text."""
    variables: tuple[str, ...] = ()
    """The names of the variables that are set there."""
    keys: tuple[str, ...] = ()
    """The keys that lead to it in a YAML file, such as ("all", "hosts", "web1"). Empty for a file in `host_vars`."""

    @property
    def line(self) -> int:
        return self.editor.text.count("\n", 0, self.start) + 1


class FileEditor(ABC):
    """The text of one inventory file in memory, with methods that change its hosts."""

    def __init__(self, path: Path, original: bytes | None) -> None:
        """`original` is None for a new file."""
        self.path = path
        self.original = original

        data = original or b""
        self._bom = codecs.BOM_UTF8 if data.startswith(codecs.BOM_UTF8) else b""
        """The file's byte order mark, if it has one. It is not part of `text`."""
        self.text = data.removeprefix(self._bom).decode("utf-8", "surrogateescape")
        first_break = re.search(r"\r*\n|\r", self.text)
        self.newline = first_break[0] if first_break else "\n"
        """The line break that this file uses."""

    @property
    def content(self) -> bytes:
        """The bytes of the file with all changes so far."""
        return self._bom + self.text.encode("utf-8", "surrogateescape")

    @abstractmethod
    def mentions(self) -> Iterator[Mention]:
        """Yield each place where the file lists a host or a range."""

    @abstractmethod
    def groups(self) -> set[str]:
        """Return the groups to which this file can add a host without defining them first."""

    @abstractmethod
    def add_host(self, group: str, name: str) -> None:
        """List a host at the end of a group, and create the group if the file lacks it."""

    @abstractmethod
    def remove_host(self, mention: Mention) -> None:
        """Remove a host with its variables."""

    @abstractmethod
    def rename_host(self, mention: Mention, pattern: str) -> None:
        """Replace the name of a host, and keep its variables."""

    @abstractmethod
    def move_host(self, mention: Mention, group: str) -> None:
        """Move a host with its variables and comments."""

    @abstractmethod
    def set_variable(self, mention: Mention, variable: str, value: Any) -> None:
        """Set a variable of a host. The value None deletes the variable."""

    def splice(self, start: int, end: int, text: str) -> None:
        """Replace what is between two positions with `text`."""
        self.text = self.text[:start] + text + self.text[end:]

    def line_start(self, at: int) -> int:
        """Return the position at which the line that contains `at` begins."""
        return self.text.rfind(self.newline[-1], 0, at) + 1

    def line_end(self, at: int) -> int:
        """Return the position at which the line that contains `at` ends, before its line break."""
        return next(_REST_OF_LINE.finditer(self.text, at)).end()

    def insert_lines(self, at: int, lines: Sequence[str]) -> None:
        """Insert `lines` below the line that contains the position `at`. If `at` is 0, insert them at the top."""
        text = self.newline.join(lines)
        if at == 0:
            self.splice(0, 0, text + self.newline)
        else:
            end = self.line_end(at)
            self.splice(end, end, self.newline + text)

    def delete_lines(self, start: int, end: int) -> None:
        """Delete the lines from the one that contains `start` to the one that contains `end`."""
        head = self.text[: self.line_start(start)]
        tail = self.text[self.line_end(end) :]
        if tail:
            # `tail` begins with the deleted line's break. Drop that, up to its last character: the LF of a CRLF.
            _, _, after_line_break = tail.partition(self.newline[-1])
            self.text = head + after_line_break
        else:  # the file had no line break at its end, and still has none
            self.text = head.removesuffix(self.newline)


class IniEditor(FileEditor):
    """Edits an INI inventory, in which each host is one line: `web1 ansible_port=2222`."""

    def mentions(self) -> Iterator[Mention]:
        for group, start in self._host_lines():
            is_header = SECTION.fullmatch(self.text, start, self.line_end(start))
            if is_header:
                continue
            words = [match["word"] for match in self._words(start)]
            if words:
                pattern, *assignments = words
                variables = tuple(assignment.partition("=")[0] for assignment in assignments)
                yield Mention(self, group, pattern=pattern.strip("'\""), start=start, variables=variables)

    def groups(self) -> set[str]:
        return {group for group, _ in self._host_lines()}

    def add_host(self, group: str, name: str) -> None:
        """Add a line after the group's last line, with the same indentation. A new group goes to the end."""
        starts = [start for line_group, start in self._host_lines() if line_group == group]
        if starts:
            last = starts[-1]
            indent = self.text[self.line_start(last) : last]
            self.insert_lines(last + 1, [indent + name])  # + 1, because 0 would mean the top of the file
            return

        section = [f"[{group}]", name]
        end = len(self.text.rstrip())
        if end:
            section.insert(0, "")  # an empty line between the sections
        self.insert_lines(end, section)

    def remove_host(self, mention: Mention) -> None:
        self.delete_lines(mention.start, mention.start)

    def rename_host(self, mention: Mention, pattern: str) -> None:
        old_name = self._words(mention.start)[0]
        self.splice(old_name.start("word"), old_name.end("word"), pattern)

    def move_host(self, mention: Mention, group: str) -> None:
        line = self.text[mention.start : self.line_end(mention.start)]
        self.remove_host(mention)
        self.add_host(group, line)  # the whole line takes the place of a name, so its variables move too

    def set_variable(self, mention: Mention, variable: str, value: Any) -> None:
        """Replace the last `variable=...` on the host's line, or append one. The value None deletes it."""
        words = self._words(mention.start)
        assignments = [match for match in words if match["word"].startswith(f"{variable}=")]
        if not assignments:
            if value is not None:
                end = words[-1].end()
                self.splice(end, end, f" {variable}={_format_value(value)}")
            return

        old = assignments[-1]
        if value is None:
            self.splice(old.start(), old.end(), "")  # with the spaces before it
        else:
            text = _format_value(value, old_quote=old["word"][-1])
            self.splice(old.start("word"), old.end("word"), f"{variable}={text}")

    def _host_lines(self) -> Iterator[tuple[str, int]]:
        """Yield the group and the position of each header and host in the sections that list hosts."""
        group = "ungrouped"  # '' in the sections `:vars` and `:children`
        for match in _LINE_CONTENT.finditer(self.text):
            line = match[0]
            if section := SECTION.fullmatch(line):
                lists_hosts = section["kind"] in (None, "hosts")  # `[web]` or `[web:hosts]`
                group = section["group"] if lists_hosts else ""
            if group and not line.startswith(("#", ";")):
                yield group, match.start()

    def _words(self, at: int) -> list[re.Match[str]]:
        """Return the `_WORD` matches from `at` to the end of its line, or to a comment."""
        words = []
        end = self.line_end(at)
        while match := _WORD.match(self.text, at, end):
            words.append(match)
            at = match.end()
        return words


def _format_value(value: Any, old_quote: str = "") -> str:
    """Format a value for a host's line. `old_quote` is the last character of the old value, which may be a quote.

    Ansible removes the shell's quotes and then reads a Python literal. So the text 1.10 needs both: `"'1.10'"`.
    """
    is_read_back_as_text = isinstance(value, str) and is_plain_text(value)
    literal = value if is_read_back_as_text else repr(value)

    # Keep the quotes of the old value, except that a literal with `'` gets double quotes.
    quote = '"' if "'" in literal else old_quote
    if quote not in ("'", '"'):  # the old value had none
        return shlex.quote(literal)
    needs_escapes = quote in literal or "\\" in literal
    return shlex.quote(literal) if needs_escapes else f"{quote}{literal}{quote}"
