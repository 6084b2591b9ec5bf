"""The dashboard's terminal requirements, checked by both front ends."""

from __future__ import annotations

import os
import sys

from ..errors import UsageError


def in_browser() -> bool:
    """Whether this process draws in a browser, for `gridtui serve`."""
    return os.environ.get("TEXTUAL_DRIVER", "").endswith(":WebDriver")


def require_terminal() -> None:
    """Raise UsageError unless there is a browser, or a terminal that can move its cursor.

    Names unknown to terminfo are accepted: the dashboard does not use terminfo, and almost all terminals emulate xterm.
    """
    if in_browser():
        return
    # Textual reads keys from standard input, and draws on standard error.
    has_keyboard = sys.__stdin__ and sys.__stdin__.isatty()
    if not (has_keyboard and sys.__stderr__ and sys.__stderr__.isatty()):
        raise UsageError("the dashboard needs a terminal", hint="`gridtui check` works without one")

    name = os.environ.get("TERM", "")
    # The terminfo(5) names of line-only terminals. Rich assumes 80×25 for them, regardless of their size.
    if name.lower() not in ("dumb", "unknown"):
        return
    # comint is the line-based mode behind Emacs's `M-x shell`. Setting TERM does not help there.
    if "comint" in os.environ.get("INSIDE_EMACS", ""):
        fix = "open a terminal outside this Emacs shell"
    else:
        fix = "`export TERM=xterm-256color`"
    raise UsageError(
        f"cannot draw the dashboard: TERM is `{name}`, a terminal that cannot move its cursor",
        hint=f"fix: {fix}, or use `gridtui check`",
    )


def is_like_xterm() -> bool:
    """Whether TERM names a terminal with xterm's extensions, such as erasing with the current background."""
    kind = os.environ.get("TERM", "")
    known = ("xterm", "tmux", "alacritty", "foot", "wezterm", "rxvt", "ghostty", "konsole", "vte", "contour")
    is_tmux = kind.startswith("screen") and "TMUX" in os.environ  # tmux may call itself `screen`
    return kind.startswith(known) or is_tmux
