"""Open a local file in the user's editor."""

from __future__ import annotations

import os
import re
from pathlib import Path

from ..errors import UsageError
from .shells import Shells

_ACCEPTS_LINE = re.compile(r"(\S*/)?(vi|n?vim|nano|emacs|emacsclient|micro|joe)(\s|$)")
_NOT_EXECUTED = (126, 127)


async def open_editor(shells: Shells, path: Path, line: int | None = None) -> None:
    """Wait until the editor exits. As in git, the variable is shell text, such as `code --wait`. Raises UsageError."""
    editor = os.environ.get("VISUAL", "").strip() or os.environ.get("EDITOR", "").strip() or "vi"
    position = [f"+{line}"] if line and _ACCEPTS_LINE.match(editor) else []
    if (
        await shells.run_foreground(
            [
                "/bin/sh",
                "-c",
                f'exec {editor} "$@"',
                "sh",
                *position,
                str(path if path.is_absolute() else Path.cwd() / path),
            ]
        )
        in _NOT_EXECUTED
    ):
        raise UsageError(f"the editor `{editor}` did not start", hint="set VISUAL or EDITOR")
