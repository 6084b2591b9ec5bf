"""Build the commands that enter a running job: for a terminal, for an editor's SSH login, and for standard input.

For `gridtui job shell`, a placeholder job runs `shell.sh`. The terminal's session runs the same script, joins the job's
cgroup and opens the FIFO `door`. The job ends when that FIFO closes, or when the heartbeats stop. A kept shell runs
`keep.sh` instead, and outlives its terminals.

These commands bypass the runner, and work on the files in an attempt's directory.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from ..._base.scripts import read_stripped_script
from ...ssh import portable, quote
from ..model import AttemptKey
from .command import build_kernel_warning
from .installer import HOME, SHELL

_FOLDER = Path(__file__).parent

SHELL_JOB = read_stripped_script(_FOLDER / "shell.sh")
"""The command of the placeholder job. It ends with the shell, or after half a minute without a heartbeat."""
CANNOT_STORE = 73
"""The exit status of the command that stores a session's script, if the node's disk is full (store_session.sh)."""
SHELL_ENDED = 75
"""The exit status of a terminal whose kept shell has ended (keep.sh)."""


def build_enter_command(key: AttemptKey, command: str = "") -> str:
    """Return the command that opens a login shell, or runs `command`, inside a placeholder job. Needs a terminal."""
    warning = "" if command else build_kernel_warning()
    return portable(warning + _read_script_for_attempt("enter.sh", key), command)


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
    return "exec " + portable(_read_script_for_attempt("attach.sh", key), status_line)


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
    names_and_texts = [quote(word) for name, text in texts.items() for word in (name, text)]
    # The script is sent on standard input, so that the job's variables appear in no command line.
    return f"set -- {' '.join(names_and_texts)}\n" + _read_script_for_attempt("store_sshd.sh", key)


def build_sshd_command(key: AttemptKey) -> str:
    """Return the command that serves one SSH connection inside an attempt, on its standard input and output."""
    is_prepared = f'[ -d "{HOME}/spool/{key}/enter.ssh" ]'
    fail = f'echo "gridtui: job {key.id} has ended" >&2; exit 1'
    serve = _build_join_command(key, "guest", "enter.sshd")
    return portable(f"{is_prepared} || {{ {fail}; }}\nexec {serve}")


def build_heartbeat_command(key: AttemptKey) -> str:
    """Return the command that tells a placeholder job that the terminal is still connected."""
    return portable(f': >"{HOME}/spool/{key}/beat"')


def _read_script_for_attempt(name: str, key: AttemptKey) -> str:
    """Return a script, after lines that set `job` to the attempt's directory and define `await_file`."""
    return f'job="{HOME}/spool/{key}"\n' + read_stripped_script(_FOLDER / "await_job.sh", _FOLDER / name)
