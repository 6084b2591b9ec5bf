"""Build and verify the command line with which cron, systemd and monitoring systems call gridtui."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import click

from .. import __version__
from ..errors import SshError, UsageError
from ..model import clean
from . import output
from .base import CliContext, run

if TYPE_CHECKING:
    from ..fleet.core import FleetCore

PATH = "/usr/bin:/bin"
"""Cron's default, see crontab(5)."""
TIMEOUT = 10.0
"""Seconds for `gridtui --version`."""
_SHELL_OPERATORS = ("&", "|", ";", "<", ">", "(", ")")


notify_option = click.option("--notify", "url", metavar="URL", help="With --install: send alerts to this Apprise URL.")


def parse_notify_option(url: str | None, install: bool) -> str | None:
    """Return the validated URL of `--notify`, or None without that option. Raises UsageError."""
    if url is None:
        return None
    if not install:
        raise UsageError("--notify needs --install")
    from ..monitor.notify.services import parse_url

    return parse_url(url)


def build_install_command(argv: Sequence[str], *words: str) -> str:
    """Return the command that installs a service again, from any directory.

    `argv` is the program with its global options, and `words` are the installing command, such as `cron --systemd`. An
    inventory that has moved gets its new path. For a file that is missing, the user must fill in NEW_PATH.
    """
    from ..inventory.identity import find_move

    # `locate_program` finds gridtui only if an argument follows it. `argv` alone may have none, so add `words`.
    program_index = locate_program([*argv, *words]) or 0
    options = list(argv[program_index + 1 :])

    # Update the inventory's path only if there is exactly one old path, and exactly one new one.
    if options.count("-i") == 1:
        inventory_index = options.index("-i") + 1
        new_paths = find_move([Path(options[inventory_index])])  # empty unless the inventory has moved
        if len(new_paths) == 1:
            options[inventory_index] = str(new_paths[0])

    missing = {name for name in list_files(argv) if os.path.isabs(name) and not os.path.exists(name)}
    options = ["NEW_PATH" if word in missing else word for word in options]
    return shlex.join(["gridtui", *options, *words, "--install"])


def build_argv(context: CliContext, fleet: FleetCore) -> list[str]:
    """Return the program and its global options, independent of the current directory."""
    argv = find_program()
    for source in fleet.inventory.sources:
        argv += ["-i", os.path.abspath(source)]
    if context.config:
        argv += ["-c", os.path.abspath(context.config)]
    if context.host_keys:
        argv += ["--host-keys", context.host_keys]
    if context.monitor_source:
        argv += ["--source", f"prometheus={fleet.prometheus.url}" if fleet.prometheus else "ssh"]
    return argv


def find_program() -> list[str]:
    """Return the invoked script, else the one beside the running Python, else `python -m gridtui`."""
    for script in (Path(sys.argv[0]), Path(sys.executable).with_name("gridtui")):
        if script.name == "gridtui" and os.access(script, os.X_OK):
            return [os.path.abspath(script)]
    return [sys.executable, "-P", "-m", "gridtui"]  # -P: import nothing from the current directory


def inherited_variables() -> dict[str, str]:
    """Return the environment variables that locate the state directory and the settings, where they are set."""
    return {name: os.environ[name] for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME") if os.environ.get(name)}


def require_printable(word: str, place: str) -> None:
    """Raise UsageError for a word that would break a line of a configuration file."""
    if any(ord(char) < 32 for char in word):
        raise UsageError(f"cannot put `{clean(word, 100)}` in {place}: it contains control characters")


def note_locked_keys(fleet: FleetCore, caller: str) -> None:
    """Print a note if a node has no key that works without the user's SSH agent.

    `caller`, such as `cron`, is what will run gridtui without that agent.
    """
    if fleet.prometheus:  # the samples come from Prometheus, so no login is needed
        return
    locked = run(_find_locked_nodes(fleet))
    if locked:
        output.note(
            f"note: {caller} has no SSH agent, and no key without a passphrase was found for {fleet.fold(locked)};"
            " fix: use such a key, or name an agent's socket with IdentityAgent in ~/.ssh/config"
        )


async def _find_locked_nodes(fleet: FleetCore) -> list[str]:
    """Return the names of the nodes for which no key works without the SSH agent. This connects to none of them.

    It removes SSH_AUTH_SOCK from the environment of this process.
    """
    remote = [node for node in fleet.nodes.values() if not node.local]
    if not remote:
        return []
    from ..ssh.keys import Keyring
    from ..ssh.route import RouteCache

    os.environ.pop("SSH_AUTH_SOCK", None)
    keyring = Keyring()
    routes = RouteCache(fleet.settings.ssh)
    locked = []
    for node in remote:
        try:
            route = routes.route(node)  # how to log in, according to the inventory and ssh_config
        except SshError:
            continue  # the check reports it
        offer = await keyring.offer(
            route.identities, certificates=route.certificates, only=route.identities_only, agent=route.agent
        )
        if not offer.pairs:  # the key pairs that a login could use
            locked.append(node.name)
    await keyring.close()
    return locked


def locate_program(argv: Sequence[str]) -> int | None:
    """Return the index of `gridtui` in a command line that calls it with arguments, or None if it does not."""
    for index, (word, next_word) in enumerate(pairwise(argv)):
        names_gridtui = Path(word).name == "gridtui" and "=" not in word  # not a variable such as `DIR=/opt/gridtui`
        if names_gridtui and not next_word.startswith(_SHELL_OPERATORS):  # not `cd gridtui && …`
            return index
    return None


def extract_program(argv: Sequence[str]) -> Sequence[str]:
    """Return the words that start gridtui: its script, or Python with `-m gridtui`.

    For `nice python3 -P -m gridtui check`, they are `python3 -P -m gridtui`. If the command line does not call gridtui,
    the result is its first word.
    """
    end = locate_program(argv) or 0
    start = end
    if end > 0 and argv[end - 1] == "-m":
        # Go back over Python's options, to the interpreter.
        while start > 0:
            start -= 1
            if not argv[start].startswith("-"):
                break
    return argv[start : end + 1]


def list_files(argv: Sequence[str]) -> dict[str, str]:
    """Return the files that gridtui's options name, each with its kind: `inventory` or `settings file`."""
    files = {}
    program_index = locate_program(argv) or 0  # earlier words belong to other programs, such as `nice`
    for option, value in pairwise(argv[program_index:]):
        if option in ("-i", "--inventory"):
            files[value] = "inventory"
        elif option in ("-c", "--config") and value.endswith(".toml"):  # `ping -c 3` names no file
            files[value] = "settings file"
    return files


def diagnose(argv: Sequence[str], caller: str, path: str = PATH) -> str:
    """Return why `argv` does not run this version of gridtui with existing files, or "" if it does.

    `caller`, such as `systemd`, is for the message. `path` is the caller's PATH.
    """
    if locate_program(argv) is None:
        return f"{caller} does not call gridtui"
    program = extract_program(argv)
    home = Path.home()
    try:
        done = subprocess.run(
            [*program, "--version"],
            env={"HOME": str(home), "PATH": path},
            cwd=home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
            timeout=TIMEOUT,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = getattr(error, "strerror", None) or "timed out"  # TimeoutExpired has no `strerror`
        return f"{caller} cannot start {program[0]}: {reason}"

    version = done.stdout.decode("utf-8", "replace").strip() or "broken"
    if version != f"gridtui {__version__}":
        return f"{program[0]} is {version}, and this is gridtui {__version__}"
    from ..inventory.identity import find_move

    for name, kind in list_files(argv).items():
        file = home / os.path.expanduser(name)  # a relative path starts at the home directory
        if os.path.exists(file):
            continue
        new_paths = find_move([file])  # gridtui finds an inventory that has moved, so that is no problem
        if not new_paths:
            return f"{kind} {name} does not exist"
    return ""
