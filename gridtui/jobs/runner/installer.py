"""Assemble the runner script, and build the commands that install it, start it and open interactive shells.

For `gridtui job shell`, a placeholder job runs `shell.sh`. The terminal session runs the same script, joins the job's cgroup and opens the
FIFO `door`. The job ends when the FIFO closes or heartbeats stop.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path

from ...ssh import portable, quote
from .. import sandbox
from ..model import AttemptKey

HOME = "${XDG_STATE_HOME:-$HOME/.local/state}/gridtui/jobs"
"""The runner's directory on a node, as a shell expression."""
SHELL = "/bin/sh"
PARTS = (
    "common",
    "owner",
    "policy",
    "claims",
    "files",
    "changes",
    "pins",
    "workspace",
    "update",
    "checkpoints",
    "output",
    "keeper",
    "pulse",
    "spool",
    "start",
    "listen",
    "backlog",
    "gpus",
    "feeder",
    "serve",
)


def list_parts() -> list[Path]:
    """Return the files of `PARTS`."""
    return [Path(__file__).with_name(f"{part}.sh") for part in PARTS]


def read_parts() -> str:
    """Return the runner without the sandbox probe, which has its own variables. `make scripts` checks this text."""
    return "".join(path.read_text("utf-8") for path in list_parts())


@cache
def build_script() -> bytes:
    """Concatenate the sandbox probe and the parts."""
    return b"#!/bin/sh\nprobe() {\n" + sandbox.PROBE + b"\n}\n" + read_parts().encode()


VERSION = hashlib.sha256(build_script()).hexdigest()[:16]
"""Part of the file name on the node, so that versions can coexist."""


def build_serve_command(queue: str, shell: str = SHELL, controller: str = "") -> str:
    """Return the command that starts the runner or prints `absent`. It works in sh, csh, tcsh, zsh and fish.

    `controller` is `EPOCH NAME` for a queue that was adopted.
    """
    text = f'f="{HOME}/runner-{VERSION}"; [ -f "$f" ] || {{ echo absent; exit; }}; exec {shell} "$f" serve {queue or "-"} {shell}'
    text = f'export GRIDTUI_CONTROLLER="{controller}"; {text}' if controller else text
    return f"exec {SHELL} -c {quote(text)}"


def build_runner_command(*arguments: str) -> str:
    """Return the command for one of the runner's further tasks (serve.sh). The script must be installed."""
    return portable(f'exec {SHELL} "{HOME}/runner-{VERSION}" "$@"', *arguments)


def build_install_command() -> str:
    """Return the command that installs the script atomically from standard input."""
    text = (
        f'export LC_ALL=C; umask 077; d="{HOME}"; t="$d/.runner-{VERSION}.$$"; mkdir -p "$d" && cat >"$t" && [ "$(wc -c <"$t")" -eq {len(build_script())} ] '
        f'&& mv -f "$t" "$d/runner-{VERSION}" && find "$d" -maxdepth 1 -name "runner-*" -mtime +7 -exec rm -f {{}} + && exit; '
        's=$?; rm -f "$t"; exit $s'
    )
    return f"exec {SHELL} -c {quote(text)}"


SHELL_JOB = Path(__file__).with_name("shell.sh").read_text(encoding="utf-8")
"""The placeholder job. It ends with the shell, or after half a minute without a heartbeat."""


def build_enter_command(key: AttemptKey, command: str = "") -> str:
    """Return the command that opens a login shell, or runs `command`, inside an attempt. Needs a terminal."""
    # A job is reported as running just before its files and cgroup exist, so wait for `door`.
    # Without a cgroup, GRIDTUI_UNIT identifies the job's processes.
    return portable(
        f'job="{HOME}/spool/{key}"; until [ -p "$job/door" ]; do '
        '[ -d "$job" ] && [ ! -e "$job/ended" ] || { echo "the job ended before its shell began" >&2; exit 75; }; '
        "sleep 0.1 2>/dev/null || sleep 1; done; "
        f'GRIDTUI_UNIT=gridtui-{key} exec {SHELL} "$job/cmd" "$@"',
        command,
    )


def build_session_commands(key: AttemptKey, name: str, is_owner: bool) -> tuple[str, str]:
    """Return a command that stores its input as a session's script, and one that runs this inside the attempt. See `shell.sh`."""
    ready = '-p "$job/door"' if is_owner else '-s "$job/began"'
    store = (
        f'job="{HOME}/spool/{key}"; until [ {ready} ] || [ ! -d "$job" ] || [ -e "$job/ended" ]; do sleep 0.1 2>/dev/null || sleep 1; done; '
        f'[ -d "$job" ] && [ ! -e "$job/ended" ] && umask 077 && cat >"$job/enter.{name}"'
    )
    enter = f'GRIDTUI_UNIT=gridtui-{key} exec {SHELL} -c "$1" "{HOME}/spool/{key}/cmd" {"owner" if is_owner else "guest"} enter.{name}'
    return portable(store), portable(enter, SHELL_JOB)


def build_heartbeat_command(key: AttemptKey) -> str:
    """Return the command that signals that the terminal is still connected."""
    return portable(f': >"{HOME}/spool/{key}/beat"')
