"""Open a local file in the user's editor."""

from __future__ import annotations

import os
import re
from pathlib import Path

from ..errors import UsageError
from .shells import Shells

_ACCEPTS_LINE = re.compile(r"(\S*/)?(vi|n?vim|nano|emacs|emacsclient|micro|joe)(\s|$)")
_WAITS = re.compile(r"(\S*/)?(vi|n?vim|nano|emacs|micro|joe|hx|mcedit)")
_NOT_EXECUTED = (126, 127)


def _get_editor() -> str:
    return os.environ.get("VISUAL", "").strip() or os.environ.get("EDITOR", "").strip() or "vi"


def editor_may_detach() -> bool:
    """Whether the file may still be open in a window after `open_editor`."""
    return not _WAITS.fullmatch(_get_editor())


async def open_editor(shells: Shells, path: Path, line: int | None = None) -> None:
    """Wait until the editor exits. As in git, the variable is shell text, such as `code --wait`. Raises UsageError."""
    editor = _get_editor()
    arguments = [f"+{line}"] if line and _ACCEPTS_LINE.match(editor) else []
    arguments.append(os.path.join(os.curdir, path))  # a relative path may begin with `-` or `+`
    if await shells.run_foreground(["/bin/sh", "-c", f'exec {editor} "$@"', "sh", *arguments]) in _NOT_EXECUTED:
        raise UsageError(f"the editor `{editor}` did not start", hint="set VISUAL or EDITOR")
