"""Prompts that complete local and remote paths."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
from collections.abc import Awaitable, Callable, Sequence

from textual import events
from textual.message import Message

from ...errors import GridtuiError
from ..kit.completion import find_common_prefix
from ..kit.inputs import Prompt

TAB_WAIT = 1.0
"""Seconds that Tab waits for a listing, so that text typed after it follows the completion."""
_SHELL_WORD = re.compile(
    r"""
    (?: \\.?                    # a character after a backslash
      | '[^']*'?                # single quotes, which may be open
      | "(?:\\.?|[^"\\])*"?     # double quotes, which may be open
      | [^\s\\'"]               # an ordinary character
    )+
    """,
    re.VERBOSE,
)


def split_last_word(line: str) -> tuple[str, str]:
    """Return the text before the last shell word, and that word unquoted. Its last quote may be open.

    For example, `a.txt 'my fi` gives `a.txt ` and `my fi`. The word is empty if the line ends with a space.
    """
    start = len(line)
    for word in _SHELL_WORD.finditer(line):
        if word.end() == len(line):
            start = word.start()
    before = line[:start]
    last_word = line[start:]

    # shlex rejects an open quote, so try each way to close it.
    for closing_quote in ("", "'", '"'):
        try:
            return before, "".join(shlex.split(last_word + closing_quote))
        except ValueError:
            continue
    return before, last_word


def _escape_for_shell(path: str) -> str:
    """Put a backslash before each space, backslash and quote."""
    return re.sub(r"""[\s\\'"]""", r"\\\g<0>", path)


class PathPrompt(Prompt):
    """A prompt in which Tab completes a path.

    Tab completes as far as the path is unambiguous, and moves the focus if there is nothing to complete.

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
        """The directory that is listed in `_names`, as it was typed. None forces a new listing."""
        self._names: Sequence[str] = ()
        self._listed = asyncio.Event()
        """Set when the listing has ended, with or without success."""
        self.problem = ""
        """Shown if there are no matches."""

    def _split(self) -> tuple[str, str, str]:
        """The text before the last path, the path's directory, and the typed start of its name.

        With `several`, `a.txt site/ind` gives `a.txt `, `site/` and `ind`.
        """
        if self._several:
            before, path = split_last_word(self.value)
        else:
            before = ""
            path = self.value.lstrip()
        directory, slash, prefix = path.rpartition("/")
        return before, directory + slash, prefix

    def matches(self) -> list[str]:
        """The names that complete the typed path. Hidden names appear only after their dot is typed."""
        _before, _directory, prefix = self._split()
        if not prefix:
            return [name for name in self._names if not name.startswith(".")]
        return [name for name in self._names if name.startswith(prefix)]

    def on_focus(self) -> None:
        self.reload()

    def reload(self) -> None:
        """List the typed directory again."""
        self._directory = None
        self.watch_value()

    def watch_value(self) -> None:
        """Start to list the typed directory if it has changed. Textual calls this after each edit."""
        if not self.is_mounted or self.screen.focused is not self:
            return
        _before, directory, _prefix = self._split()
        if directory != self._directory:
            self._directory = directory
            self._names = ()
            self.problem = "reading…"
            self._listed.clear()
            self.run_worker(self._list, group="paths", exclusive=True)  # type: ignore[arg-type]
        self.post_message(self.Listed())

    async def _list(self) -> None:
        """Read the names in the typed directory, and set the text to show if none of them matches."""
        try:
            names = await self._list_names(self._directory or ".")
            self._names = sorted(name for name in names if name and name.isprintable())
            self.problem = "no match" if self._names else "empty directory"
        except GridtuiError as error:
            self.problem = str(error)
        except OSError as error:
            self.problem = (error.strerror or "cannot read the directory").lower()
        self._listed.set()
        self.post_message(self.Listed())

    async def on_key(self, event: events.Key) -> None:
        """Complete the path on Tab. If the event is not stopped here, Tab moves the focus."""
        before, directory, prefix = self._split()
        if event.key != "tab" or not self.cursor_at_end:
            return
        # `site/`, `.` and `..` are complete paths. Do not extend them, even if the directory has only one file.
        if prefix in ("", ".", ".."):
            return

        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._listed.wait(), TAB_WAIT)
        matches = self.matches()
        is_complete = prefix in matches
        nothing_matches = not matches and self._listed.is_set()
        if is_complete or nothing_matches:
            return

        event.stop()  # the focus stays here
        # If the listing is still not ready, there are no matches, and the path stays as it is.
        path = directory + (find_common_prefix(matches) or prefix)
        if self._several:
            path = _escape_for_shell(path)
        self.value = before + path
        self.cursor_position = len(self.value)


def list_local(directory: str) -> list[str]:
    """List a directory of this machine, with `/` after subdirectories. Blocks. Raises OSError."""
    with os.scandir(os.path.expanduser(directory)) as entries:
        return [f"{entry.name}/" if entry.is_dir() else entry.name for entry in entries]
