"""Copy text to the clipboard of the user's terminal (OSC 52), which also works over SSH."""

from __future__ import annotations

import asyncio
import contextlib
import re
import subprocess

from . import text
from .base_app import BaseApp
from .tmux import TMUX_TIMEOUT, in_tmux

MAX_BYTES = 512 << 10
"""Terminals silently drop long sequences; tmux accepts 1 MiB after base64."""
_CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters except tab and newline, changes of the writing direction, and surrogates.

These could end a bracketed paste or disguise the pasted text.
"""


async def copy(app: BaseApp, label: str, content: str) -> None:
    """Send text to the clipboard, and tell the user. `label` says what the text is, such as "row".

    Terminals do not confirm a copy, so the notice only says that the text was sent.
    """
    # A character has at least one byte. So a text with too many characters need not be encoded to be refused.
    if len(content) > MAX_BYTES or len(content.encode(errors="replace")) > MAX_BYTES:
        app.warn(f"cannot copy the {label}: larger than {MAX_BYTES // 1024} KiB")
        return

    content = _CONTROLS.sub("", content)
    app.copy_to_clipboard(content)
    # By default, tmux ignores OSC 52 from its panes (set-clipboard in tmux(1)), so give the text to tmux itself too.
    # A headless app, as in tests, has no terminal.
    if in_tmux() and not app.is_headless:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            command = ["tmux", "load-buffer", "-w", "-"]  # read standard input, and also write it to the clipboard
            await asyncio.to_thread(
                subprocess.run, command, input=content.encode(), capture_output=True, timeout=TMUX_TIMEOUT
            )

    length = text.plural(len(content), "character")
    app.notify(f"{label} sent to the clipboard ({length})", timeout=2)
