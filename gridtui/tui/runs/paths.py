"""Prompts that complete local and remote paths."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
from collections.abc import Awaitable, Callable, Sequence
from os.path import commonprefix

from textual import events
from textual.message import Message

from ...errors import GridtuiError
from ..kit.inputs import Prompt

TAB_WAIT = 1.0
"""Seconds that Tab waits for a listing, so that text typed after it follows the completion."""
_WORD = re.compile(r"""(?:\\.?|'[^']*'?|"(?:\\.?|[^"\\])*"?|[^\s\\'"])+""")


def split_last_word(line: str) -> tuple[str, str]:
    """The text before the last shell word, and that word unquoted. Its last quote may be open."""
    start = next((word.start() for word in _WORD.finditer(line) if word.end() == len(line)), len(line))
    for closing in ("", "'", '"'):
        try:
            return line[:start], "".join(shlex.split(line[start:] + closing))
        except ValueError:
            continue
    return line[:start], line[start:]


class PathPrompt(Prompt):
    """Tab completes as far as the path is unambiguous, and moves the focus if there is nothing to complete.

    `list_names` lists a directory, with `/` after subdirectories. With `several`, the text is a list of shell words.
    """

    class Listed(Message):
        """The matches have changed."""

    def __init__(
        self, placeholder: str, list_names: Callable[[str], Awaitable[Sequence[str]]], *, several: bool = False, id: str
    ) -> None:
        super().__init__(placeholder, id=id)
        self._list_names = list_names
        self._several = several
        self._directory: str | None = None
        self._names: Sequence[str] = ()
        self._listed = asyncio.Event()
        self.problem = ""
        """Shown if there are no matches."""

    def _split(self) -> tuple[str, str, str]:
        """The text before the last path, its directory, and the start of its name."""
        before, path = split_last_word(self.value) if self._several else ("", self.value.lstrip())
        cut = path.rfind("/") + 1
        return before, path[:cut], path[cut:]

    def matches(self) -> list[str]:
        start = self._split()[2]
        return [name for name in self._names if name.startswith(start) and (start or name[0] != ".")]

    def on_focus(self) -> None:
        self.reload()

    def reload(self) -> None:
        self._directory = None
        self.watch_value()

    def watch_value(self) -> None:
        if not self.is_mounted or self.screen.focused is not self:
            return
        directory = self._split()[1]
        if directory != self._directory:
            self._directory = directory
            self._names = ()
            self.problem = "reading…"
            self._listed.clear()
            self.run_worker(self._list, group="paths", exclusive=True)  # type: ignore[arg-type]
        self.post_message(self.Listed())

    async def _list(self) -> None:
        try:
            self._names = sorted(
                name for name in await self._list_names(self._directory or ".") if name and name.isprintable()
            )
            self.problem = "no match" if self._names else "empty directory"
        except GridtuiError as error:
            self.problem = str(error)
        except OSError as error:
            self.problem = (error.strerror or "cannot read the directory").lower()
        self._listed.set()
        self.post_message(self.Listed())

    async def on_key(self, event: events.Key) -> None:
        before, directory, start = self._split()
        # Never after a slash: `site/` is a complete source, even if it holds only one file.
        if event.key != "tab" or not start or start in (".", "..") or not self.cursor_at_end:
            return
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._listed.wait(), TAB_WAIT)
        matches = self.matches()
        if start not in matches and (matches or not self._listed.is_set()):
            event.stop()
            path = directory + (commonprefix(matches) or start)  # noqa: RUF071 - by character
            self.value = before + (re.sub(r"""[\s\\'"]""", r"\\\g<0>", path) if self._several else path)
            self.cursor_position = len(self.value)


def list_local(directory: str) -> list[str]:
    """Blocks. Raises OSError."""
    with os.scandir(os.path.expanduser(directory)) as entries:
        return [entry.name + "/" * entry.is_dir() for entry in entries]
