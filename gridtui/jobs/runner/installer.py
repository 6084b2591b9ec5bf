"""Assemble the runner, and build the commands that install it, start it, and open interactive shells in jobs.

The runner is the shell script that runs jobs on a node. It is joined from the `.sh` files in `PARTS`. An attempt is one
run of a job, and has a directory in the runner's `spool/`.

For `gridtui job shell`, a placeholder job runs `shell.sh`. The terminal's session runs the same script, joins the job's
cgroup and opens the FIFO `door`. The job ends when that FIFO closes, or when the heartbeats stop. A kept shell runs
`keep.sh` instead, and outlives its terminals.

`portable(script, *arguments)` returns a command that runs a POSIX sh script, whatever the node's login shell is.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path
from typing import Literal

from ..._base.scripts import read_script, read_stripped_script
from ...ssh import portable, quote
from .. import sandbox
from ..model import AttemptKey

HOME = "${XDG_STATE_HOME:-$HOME/.local/state}/gridtui/jobs"
"""The runner's directory on a node, as a shell expression."""
WORKSPACES = HOME.removesuffix("/jobs") + "/workspaces"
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
    "environments",
    "update",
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
    """Return the runner as a node gets it: the parts without comments, after two definitions that they use.

    The function `probe` tests which sandboxes work. APPLY_PLAN is a Python program that updates a project's copy.
    """
    probe = b"probe() {\n" + sandbox.PROBE + b"\n}\n"
    apply_plan = quote(read_script(_FOLDER / "apply_plan.py"))  # Python needs its indentation
    parts = read_stripped_script(*list_parts())
    return b"#!/bin/sh\n" + probe + f"APPLY_PLAN={apply_plan}\n{parts}".encode()


VERSION = hashlib.sha256(build_script()).hexdigest()[:16]
"""Part of the runner's file name on the node, so that versions can coexist."""

SHELL_JOB = read_stripped_script(_FOLDER / "shell.sh")
"""The command of the placeholder job. It ends with the shell, or after half a minute without a heartbeat."""
SHELL_ENDED = 75
"""The exit status of a terminal whose kept shell has ended (keep.sh)."""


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
    """Return the command for one of the single tasks at the end of serve.sh. The runner must be installed."""
    return portable(f'exec {SHELL} "{HOME}/runner-{VERSION}" "$@"', *arguments)


def build_install_command() -> str:
    """Return the command that installs the runner atomically from standard input."""
    text = f'runner_home="{HOME}"\n' + read_stripped_script(_FOLDER / "install.sh")
    size = len(build_script())  # with it, install.sh notices an incomplete input
    return "exec " + portable(text, VERSION, str(size))


def build_enter_command(key: AttemptKey, command: str = "") -> str:
    """Return the command that opens a login shell, or runs `command`, inside a placeholder job. Needs a terminal."""
    return portable(_read_script_for_attempt("enter.sh", key), command)


def build_session_commands(key: AttemptKey, name: str, is_owner: bool) -> tuple[str, str]:
    """Return two commands: one stores its input as a script, and the other runs that script inside an attempt.

    A session is a terminal in a job, and `name` tells it from others. With `is_owner`, the job is a placeholder for
    this session, and ends with it. Otherwise the session is a guest, and the job goes on after it.
    """
    role = "owner" if is_owner else "guest"
    script_name = f"enter.{name}"
    store = portable(_read_script_for_attempt("store_session.sh", key), role, script_name)
    return store, _build_join_command(key, role, script_name)


def _build_join_command(key: AttemptKey, role: str, script_name: str) -> str:
    """Return the command that runs a script of an attempt's directory inside that attempt. See shell.sh."""
    # This variable marks the session's processes as the job's, so they are found without a cgroup (sandbox/control.sh).
    job_mark = f"GRIDTUI_UNIT=gridtui-{key}"
    # shell.sh gets the attempt's directory from its $0, which is the word after the script in `sh -c SCRIPT WORD`.
    argument_zero = f"{HOME}/spool/{key}/cmd"
    # `portable` passes SHELL_JOB, the text of shell.sh, as $1.
    enter = f'{job_mark} exec {SHELL} -c "$1" "{argument_zero}" {role} {script_name}'
    return portable(enter, SHELL_JOB)


def build_attach_command(key: AttemptKey, status_line: str) -> str:
    """Return the command that attaches a terminal to a kept shell. It exits with `SHELL_ENDED` if that has ended."""
    attach = f'await_file enter.ready || exit {SHELL_ENDED}\nexec {SHELL} "$job/enter.keep" attach "$1"'
    return "exec " + portable(_begin_script(key) + attach, status_line)


def build_keep_test() -> str:
    """Return a script that prints why a node cannot keep a shell: `multiplexer` or `logout`. Else it prints nothing."""
    return read_stripped_script(_FOLDER / "logout.sh", _FOLDER / "can_keep.sh")


def build_stdin_command(key: AttemptKey, role: Literal["feed", "confirm", "abort"]) -> str:
    """Return one of the commands that stream standard input to an attempt. See feed_stdin.sh."""
    return portable(_read_script_for_attempt("feed_stdin.sh", key), role)


def build_sshd_setup(key: AttemptKey, public_key: str, variables: str, shell: str) -> str:
    """Return a script that prepares an attempt for SSH logins, and prints the login's name and the public host key.

    `public_key` is the only one that is admitted. `variables` exports the job's variables, and `shell` is the script
    of an interactive shell in it.
    """
    texts = {
        "enter.sshd": read_stripped_script(_FOLDER / "sshd.sh"),
        "enter.ssh-shell": shell,
        "enter.ssh/client.pub": public_key,
        "enter.ssh/variables": variables,
    }
    script = _begin_script(key) + "await_file began || { echo 'the job has ended' >&2; exit 1; }\n"
    script += 'umask 077\nmkdir -p "$job/enter.ssh" || exit\n'
    for name, text in texts.items():
        # A session may be reading the old file.
        script += f'printf %s {quote(text)} >"$job/enter.$$" && mv "$job/enter.$$" "$job/{name}" || exit\n'
    return script + f'exec {SHELL} "$job/enter.sshd" set-up\n'


def build_sshd_command(key: AttemptKey) -> str:
    """Return the command that serves one SSH connection inside an attempt, on its standard input and output."""
    check = f'[ -d "{HOME}/spool/{key}/enter.ssh" ] || {{ echo "gridtui: job {key.id} has ended" >&2; exit 1; }}\n'
    return portable(check + "exec " + _build_join_command(key, "guest", "enter.sshd"))


def build_heartbeat_command(key: AttemptKey) -> str:
    """Return the command that tells a placeholder job that the terminal is still connected."""
    return portable(f': >"{HOME}/spool/{key}/beat"')


def _read_script_for_attempt(name: str, key: AttemptKey) -> str:
    """Return a script, after the lines of `_begin_script`."""
    return _begin_script(key) + read_stripped_script(_FOLDER / name)


def _begin_script(key: AttemptKey) -> str:
    """Return the lines that set `job` to the attempt's directory, and define `await_file`."""
    return f'job="{HOME}/spool/{key}"\n' + read_stripped_script(_FOLDER / "await_job.sh")
