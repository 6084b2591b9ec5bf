"""Assemble the runner, and build the commands that install it, start it, and test a node before a job.

The runner is the shell script that runs jobs on a node. It is joined from the `.sh` files in `PARTS`. An attempt is one
run of a job, and has a directory in the runner's `spool/`.

`portable(script, *arguments)` returns a command that runs a POSIX sh script, whatever the node's login shell is.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path

from ..._base.scripts import read_script, read_stripped_script
from ...ssh import portable, quote
from .. import sandbox

HOME = "${XDG_STATE_HOME:-$HOME/.local/state}/gridtui/jobs"
"""The runner's directory on a node, as a shell expression."""
WORKSPACES = HOME.removesuffix("/jobs") + "/workspaces"
SHELL = "/bin/sh"
PARTS = (
    "common",
    "disk",
    "owner",
    "policy",
    "claims",
    "files",
    "changes",
    "pins",
    "workspace",
    "environments",
    "kernels",
    "update",
    "rescue",
    "checkpoints",
    "output",
    "keeper",
    "report",
    "pulse",
    "spool",
    "start",
    "listen",
    "backlog",
    "gpus",
    "feeder",
    "logout",
    "serve",
)
"""The runner's files, in their order. The last one has the entry point."""

_FOLDER = Path(__file__).parent


def list_parts() -> list[Path]:
    """Return the paths of `PARTS`."""
    return [_FOLDER / f"{part}.sh" for part in PARTS]


def read_parts() -> str:
    """Return the joined parts, with their comments. `make scripts` gives this text to shellcheck.

    It lacks the sandbox probe, which has its own variables.
    """
    return read_script(*list_parts())


@cache
def build_script() -> bytes:
    """Return the runner as a node gets it: the parts without comments, after three definitions that they use.

    The function `probe` tests which sandboxes work. APPLY_PLAN and STORE_CONTENTS are the Python programs that update a
    project's copy, and that receive its files.
    """
    probe = b"probe() {\n" + sandbox.PROBE + b"\n}\n"
    # Python needs its indentation.
    apply_plan = quote(read_script(_FOLDER / "apply_plan.py"))
    store_contents = quote(read_script(_FOLDER / "store_contents.py"))
    parts = read_stripped_script(*list_parts())
    return b"#!/bin/sh\n" + probe + f"APPLY_PLAN={apply_plan}\nSTORE_CONTENTS={store_contents}\n{parts}".encode()


VERSION = hashlib.sha256(build_script()).hexdigest()[:16]
"""Part of the runner's file name on the node, so that versions can coexist."""
CALL_RUNNER = f'exec {SHELL} "{HOME}/runner-{VERSION}" "$@"'
"""A script that runs one of the single tasks at the end of serve.sh. The runner must be installed."""


def build_serve_command(queue: str, shell: str = SHELL, controller: str = "") -> str:
    """Return the command that starts the runner, or prints `absent` if it is not installed.

    It works in sh, csh, tcsh, zsh and fish. `queue` is the id of the job queue, and `shell` runs the runner.

    `controller` is set only for a queue that was adopted from another controller, as `EPOCH NAME`. Nodes refuse a
    controller with a lower epoch than they have seen.
    """
    queue = queue or "-"  # an empty word would vanish from the runner's arguments
    find_runner = f'f="{HOME}/runner-{VERSION}"; [ -f "$f" ] || {{ echo absent; exit; }}'
    # The runner gets `shell` as an argument too, because it starts further runs of itself.
    start_runner = f'exec {shell} "$f" serve {queue} {shell}'
    text = f"{find_runner}; {start_runner}"
    if controller:
        text = f'export GRIDTUI_CONTROLLER="{controller}"; {text}'
    return f"exec {SHELL} -c {quote(text)}"


def build_runner_command(*arguments: str) -> str:
    """Return the command that runs `CALL_RUNNER` with these arguments."""
    return portable(CALL_RUNNER, *arguments)


def build_install_command() -> str:
    """Return the command that installs the runner atomically from standard input."""
    text = f'runner_home="{HOME}"\n' + read_stripped_script(_FOLDER / "install.sh")
    size = len(build_script())  # with it, install.sh notices an incomplete input
    return "exec " + portable(text, VERSION, str(size))


def build_keep_test() -> str:
    """Return the command that prints why a node cannot keep a shell: `multiplexer`, `logout`, or nothing if it can."""
    return portable(read_stripped_script(_FOLDER / "logout.sh", _FOLDER / "can_keep.sh"))


def build_environment_test(project_key: str, path: str, sandboxed_path: str) -> str:
    """Return the command that prints `lacking` unless a node has an environment. See has_environment.sh.

    `project_key` names the directory of the project's workspaces.
    """
    text = f'workspaces="{WORKSPACES}/{project_key}"\n' + read_stripped_script(_FOLDER / "has_environment.sh")
    return portable(text, path, sandboxed_path)
