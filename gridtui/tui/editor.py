"""Open a local file in the user's editor."""

from __future__ import annotations

import os
import re
from pathlib import Path

from ..errors import UsageError
from .shells import Shells

_ACCEPTS_LINE = re.compile(r"(\S*/)?(vi|n?vim|nano|emacs|emacsclient|micro|joe)(\s|$)")
"""The editors that open a file at line 12 if they get the argument `+12`. A directory may come before the name."""
_WAITS = re.compile(r"(\S*/)?(vi|n?vim|nano|emacs|micro|joe|hx|mcedit)")
"""The editors that, without options, exit only when the user has finished editing."""
_NOT_EXECUTED = (126, 127)
"""The shell's exit statuses for a command that cannot be executed, and for one that is not found."""


def _get_editor() -> str:
    return os.environ.get("VISUAL", "").strip() or os.environ.get("EDITOR", "").strip() or "vi"


def editor_may_detach() -> bool:
    """Whether the file may still be open in a window after `open_editor`."""
    return not _WAITS.fullmatch(_get_editor())


async def open_editor(shells: Shells, path: Path, line: int | None = None) -> None:
    """Open a file in the user's editor, if possible at `line`, and wait until the editor exits.

    As in git, VISUAL and EDITOR hold shell text, such as `code --wait`. Raises UsageError if the editor does not start.
    """
    editor = _get_editor()
    arguments = [f"+{line}"] if line and _ACCEPTS_LINE.match(editor) else []
    arguments.append(os.path.join(os.curdir, path))  # a relative path may begin with `-` or `+`
    # The shell splits `editor` into words. "sh" becomes its $0, and the arguments become "$@".
    status = await shells.run_foreground(["/bin/sh", "-c", f'exec {editor} "$@"', "sh", *arguments])
    if status in _NOT_EXECUTED:
        raise UsageError(f"the editor `{editor}` did not start", hint="set VISUAL or EDITOR")
