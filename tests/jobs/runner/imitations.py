"""Imitate programs of nodes that the quick tests do not have. tests/lab/test_rust_suites.py uses the real ones."""

import shutil
import sys
from pathlib import Path

# In uutils 0.8, which Ubuntu 26.04 ships, %.X, %.Y and %.Z print the shortest form of a float (its pull request 13976).
_ROUND_TIMES = r"""
import re, sys
text = re.sub(rb"\b\d{10}\.\d{9}\b", lambda time: repr(float(time[0])).encode(), sys.stdin.buffer.read())
sys.stdout.buffer.write(text)
"""


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def hide_printf(folder: Path) -> Path:
    """Put a find into the folder that lacks `-printf`, like that of busybox. Our scripts then use stat."""
    write_program(folder / "find", f'[ "$2" != -printf ] && exec {shutil.which("find")} "$@"')
    return folder


def imitate_rust_stat(folder: Path) -> Path:
    """Put a stat into the folder that rounds times, and make our scripts use it."""
    write_program(
        folder / "stat",
        f'text=$({shutil.which("stat")} "$@"); status=$?\n'
        f'[ -z "$text" ] || printf "%s\\n" "$text" | {sys.executable} -IS -c \'{_ROUND_TIMES}\'\n'
        "exit $status",
    )
    return hide_printf(folder)
