"""Build rsync's command line and environment for one node, and the command that installs rsync.

File names travel inside rsync's protocol (`-s`, rsync(1) `--secluded-args`), never through a shell. So spaces, quotes,
newlines, leading dashes and non-UTF-8 bytes arrive unchanged.

A preamble is text that a node's login shell prints before a command starts. It would break rsync's protocol, so the
node prints a marker after it, and a filter on this machine drops everything up to that marker.

In a plan's options, `filters` are rules such as `--exclude=*.o`, and `more` are extra rsync options that come last.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from .._base import platform
from .._base.scripts import read_stripped_script
from ..model import Node
from ..ssh import portable, preamble, system
from .excludes import build_link_rules
from .model import (
    PARTIAL_DIRECTORY,
    WILDCARD,
    Direction,
    TransferOptions,
    TransferPlan,
    normalise_destination,
    remote_path,
)

BUSY = "gridtui-push-busy"
"""Printed to standard error by the node if the destination is locked."""
MISSING = "gridtui-push-missing"
"""Printed if rsync is missing, followed by the distribution's `ID` from os-release(5)."""
NO_SUDO = "gridtui-push-no-sudo"
"""Printed if sudo is missing."""
SUDO_FAILED = "gridtui-push-sudo-failed"
"""Printed after sudo's own message. Its status is 1, which rsync uses only for unknown options."""

FILE_LIST = ("--from0", "--no-implied-dirs")
"""Options for `--files-from`.

With them, rsync leaves the directories above the listed names as they are, and follows those that are links.
"""
IN_PLACE = "--inplace"
"""Write into the existing file. rsync does not accept it together with `--partial-dir`."""
KEEP_MODES = ("--no-perms", "--executability")
"""Existing files keep their mode, except for the execute bits. The umask applies to new ones."""
COMPARE_NANOSECONDS = "--modify-window=-1"
"""Compare times exactly. The receiver needs rsync 3.1.3.

By default, rsync skips a file that has changed within one second and kept its size.
"""
_PULL_OPTIONS = ("--no-devices", "--chmod=Fug-s")
"""A node's device files and set-user-ID programs must give nobody rights on this machine."""
_ONLY_DELETE = ("--existing", "--ignore-existing", "--no-perms", "--no-owner", "--no-group", "--no-times")
"""With these options, rsync neither creates nor changes a file. It only deletes."""
_MIN_VERSION = (3, 1)

_RUN_RSYNC_SCRIPT = Path(__file__).with_name("run_rsync.sh")
_PREFIX_INPUT_SCRIPT = Path(__file__).with_name("prefix_input.sh")


def lock_name(destination: str) -> str:
    """Return the name of a destination's lock file in `/tmp/.gridtui-<uid>` on the node."""
    path = os.fsencode(normalise_destination(destination))
    return "push-" + hashlib.sha256(path).hexdigest()[:24]


def build_remote_command(plan: TransferPlan, has_preamble: bool = False, has_password: bool = False) -> str:
    """Return the shell text for `--rsync-path`, which finds rsync, holds the lock and applies sudo.

    A marker on standard error ends the login shell's own messages. With `has_preamble`, standard output gets one too.
    With `has_password`, sudo reads the password from the first line of the input.
    """
    variables = {
        "begin_mark": preamble.MARK,
        "mark_stdout": "yes" if has_preamble else "",
        "busy_mark": BUSY,
        "missing_mark": MISSING,
        "no_sudo_mark": NO_SUDO,
        "sudo_failed_mark": SUDO_FAILED,
    }
    assignments = "".join(f"{name}={value}\n" for name, value in variables.items())
    script = assignments + read_stripped_script(_RUN_RSYNC_SCRIPT)

    # run_rsync.sh takes the lock's name ("" for no lock), and then the command. `portable` quotes it for any shell.
    needs_lock = plan.direction is Direction.PUSH and not plan.options.dry_run
    lock = lock_name(plan.destination) if needs_lock else ""

    if has_password:
        # -S reads the password from the input, and -p "" hides the prompt. With -k, sudo reads the password even if it
        # still remembers an earlier one.
        return portable(script, lock, "sudo", "-k", "-S", "-p", "", "rsync")
    if plan.options.sudo:
        return portable(script, lock, "sudo", "-n", "rsync")  # -n: fail instead of asking for a password
    return portable(script, lock, "rsync")


def build_file_options(wanted: TransferOptions) -> list[str]:
    """Return the rsync options that determine how files are compared and written.

    Owners and groups are not copied, because a name or number means someone else on another machine.
    """
    user, _, group = wanted.chown.partition(":")
    words = ["--archive"]
    if not user:
        words.append("--no-owner")
    if not group:
        words.append("--no-group")
    if wanted.sparse:
        words.append("--sparse")
    if wanted.hard_links:
        words.append("--hard-links")
    if wanted.checksum:
        words.append("--checksum")
    if wanted.chmod:
        words.append(f"--chmod={wanted.chmod}")
    if wanted.chown:
        words.append(f"--chown={wanted.chown}")
    return words


@cache
def find_rsync_problem() -> str:
    """Return why this machine's rsync cannot be used, or "" if it can. Blocks.

    The rsync that comes with macOS lacks `--info`, `--outbuf` and `-s`.
    """
    if platform.LINUX:  # its rsync is trusted without a check
        return ""
    import subprocess

    try:
        text = subprocess.run(["rsync", "--version"], capture_output=True, check=False).stdout
    except OSError:
        text = b""
    # The output begins like `rsync  version 3.2.7  protocol version 31`.
    if match := re.match(rb"rsync +version v?(\d+)\.(\d+)", text):
        version = (int(match[1]), int(match[2]))
        if version >= _MIN_VERSION:
            return ""
    return "this machine needs rsync 3.1 or later: brew install rsync"


def build_options(plan: TransferPlan, progress: bool = False) -> list[str]:
    """Return rsync's options, except those for the connection.

    With `progress`, rsync prints a line per file and per second.
    """
    wanted = plan.options
    words = build_file_options(wanted)
    if plan.direction is Direction.PULL:
        words += _PULL_OPTIONS
    words.append("-s")  # keep file names away from the shell; the option's long name changed with 3.2.6
    words.append("--partial")  # keep an interrupted file, so that the next transfer can resume it
    if IN_PLACE not in wanted.more:
        words.append(f"--partial-dir={PARTIAL_DIRECTORY}")

    # The output parser needs the final statistics, plain numbers, and each line as soon as it is written.
    info = "stats2,progress2" if progress and not wanted.dry_run else "stats2"
    words += ["--no-human-readable", "--outbuf=L", f"--info={info}", f"--timeout={wanted.timeout}"]

    if wanted.delete:
        words.append("--delete")
    if wanted.dry_run:
        words.append("--dry-run")
    if wanted.compress:
        words.append("--compress")
    if wanted.whole_file:
        words.append("--whole-file")
    if wanted.dry_run:
        words.append("--out-format=%i %n%L")  # one line for each change
    if wanted.rate:
        words.append(_format_rate_option(wanted.rate))
    link_rules = build_link_rules(wanted) if wanted.delete else []
    return [*words, *wanted.filters, *link_rules, *wanted.more]


def _format_rate_option(bytes_per_second: int) -> str:
    kibibytes = max(1, bytes_per_second // 1024)  # for rsync, 0 would mean no limit
    return f"--bwlimit={kibibytes}"


def split_plan(
    plan: TransferPlan, is_listed: bool, replaced_directories: Sequence[str], replaced_files: Sequence[str]
) -> tuple[TransferPlan | None, TransferPlan]:
    """Split a push with a file list into a plan that deletes (None without `--delete`) and a plan that copies.

    One run cannot do both, because rsync deletes only in directories that it sends.

    `is_listed` means that the list names every file, so that the copy needs no recursion. `replaced_directories` are
    directories on the node and files in the source. `replaced_files` are files on the node and directories in the
    source.
    """
    wanted = plan.options
    more = list(wanted.more)
    # With --delete, a file may replace a directory. The copy runs without --delete, so it needs --force for that.
    # But --force would also remove files that the filters protect. So with filters, the deleting plan removes the
    # directory first. In a dry run it removes nothing, and the copy needs --force after all.
    are_directories_removed_first = bool(wanted.filters) and not wanted.dry_run
    if wanted.delete and not are_directories_removed_first:
        more.append("--force")
    if not is_listed:
        more.append("--recursive")
    # The filters have already been applied to the list.
    copy = replace(plan, options=replace(wanted, delete=False, filters=(), more=tuple(more)))

    if not wanted.delete:
        return None, copy
    return _build_deletion_plan(plan, replaced_directories, replaced_files), copy


def _build_deletion_plan(
    plan: TransferPlan, replaced_directories: Sequence[str], replaced_files: Sequence[str]
) -> TransferPlan:
    """Return a plan that makes the deletions of `plan`, and copies nothing. See `split_plan` for the arguments."""
    wanted = plan.options
    # The source has directories in the place of these files. rsync would try to look into the files, and fail.
    rules = [f"--exclude=/{_escape_rule(name)}" for name in replaced_files]
    if wanted.filters:
        # Only this run has the filters, and knows what they protect. So it must remove the `replaced_directories`.
        # With `hide`, the source seems to have nothing at such a path, and rsync deletes the directory.
        rules += [f"--filter=hide /{_escape_rule(name)}" for name in replaced_directories]

    options = replace(
        wanted,
        chmod="",
        chown="",
        checksum=False,
        filters=(*rules, *wanted.filters),
        more=(*wanted.more, *_ONLY_DELETE),
    )
    return replace(plan, options=options)


def _escape_rule(name: str) -> str:
    """Return a pattern for a filter rule that matches only this name.

    In a rule, a backslash is special only if there is also a wildcard (rsync(1), PATTERN MATCHING RULES).
    """
    if not WILDCARD.search(name):
        return name
    return re.sub(r"[*?[\\]", r"\\\g<0>", name)  # puts a backslash before each wildcard and backslash


def build_argv(
    plan: TransferPlan,
    node: Node,
    ssh: list[str],
    rate: int | None = None,
    progress: bool = False,
    has_preamble: bool = False,
    file_list: str = "",
    password_pipe: str = "",
) -> list[str]:
    """Return rsync's whole command line for one node.

    `ssh` is ssh's argument list up to the host, and `rate` is in bytes per second. `file_list` is a file with absolute
    paths, which replace the sources. `password_pipe` is a named pipe that holds sudo's password. `progress` makes rsync
    print its progress, and `has_preamble` says that the node's login shell prints text.
    """
    if has_preamble:
        ssh = preamble.wrap_with_filter(ssh)
    if password_pipe:
        # This wrapper sends the password to the node first, and then rsync's own data.
        ssh = ["/bin/sh", "-c", read_stripped_script(_PREFIX_INPUT_SCRIPT), password_pipe, *ssh]
    rsh = system.rsh(ssh)  # the arguments as one word, in rsync's own quoting
    remote_command = build_remote_command(plan, has_preamble, has_password=bool(password_pipe))
    argv = ["rsync", *build_options(plan, progress), f"--rsh={rsh}", f"--rsync-path=exec {remote_command}"]
    if has_preamble:
        argv.append(preamble.BLOCKING)  # `--blocking-io`, which the filter needs

    # The lowest limit counts. The plan's own limit is already among the options, and a later option overrides it.
    limits = [limit for limit in (rate, node.bwlimit) if limit]
    if limits:
        lowest = min(limits)
        if not plan.options.rate or lowest < plan.options.rate:
            argv.append(_format_rate_option(lowest))

    return argv + _build_path_arguments(plan, node, file_list)


def _build_path_arguments(plan: TransferPlan, node: Node, file_list: str) -> list[str]:
    """Return the end of rsync's command line: the sources and the destination."""
    if plan.direction is Direction.PUSH:
        destination = system.rsync_path(node, remote_path(plan.destination))  # `host:path`
        if file_list:
            # The list has absolute paths, so the source directory is `/`.
            return [f"--files-from={file_list}", *FILE_LIST, "--", "/", destination]
        return ["--", *map(local_path, plan.sources), destination]

    first, *others = [remote_path(source) for source in plan.sources]
    # An empty host repeats the first one (rsync(1), ADVANCED USAGE).
    sources = [system.rsync_path(node, first)] + [f":{source}" for source in others]
    return ["--", *sources, pull_directory(plan, node.name) + "/"]


def pull_directory(plan: TransferPlan, node: str) -> str:
    """Return the local directory for a pull from a node: `DEST/<node>`."""
    # A node name with a slash, or only dots, would escape DEST. A slash becomes U+2215, which only looks like one.
    name = node.replace("/", "∕")
    if name in (".", "..", ""):
        name = f"_{name}"
    return os.path.join(local_path(plan.destination), name)


def local_path(path: str) -> str:
    """Prepare a local path so that rsync cannot read it as a host, an option or a URL."""
    return path if path.startswith(("/", "./", "../")) else f"./{path}"


def build_environment(base: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment without rsync's variables, and with the locale that the output parser expects."""
    kept = {name: value for name, value in base.items() if not name.startswith(("RSYNC_", "LC_", "LANG"))}
    return {**kept, "LC_ALL": "C.UTF-8"}


_INSTALL_COMMANDS = {
    "apt-get install rsync": ("debian", "ubuntu", "raspbian", "linuxmint", "pop", "kali", "devuan"),
    "dnf install rsync": ("fedora", "rhel", "centos", "rocky", "almalinux", "ol", "amzn"),
    "zypper install rsync": ("opensuse", "opensuse-leap", "opensuse-tumbleweed", "sles", "sled"),
    "apk add rsync": ("alpine", "postmarketos"),
    "pacman -S rsync": ("arch", "archarm", "manjaro", "endeavouros"),
    "xbps-install rsync": ("void",),
    "emerge net-misc/rsync": ("gentoo",),
    "opkg install rsync": ("openwrt",),
    "nix-env -iA nixos.rsync": ("nixos",),
}
_COMMAND_BY_DISTRIBUTION = {name: command for command, names in _INSTALL_COMMANDS.items() for name in names}
_INSTALL_SCRIPTS = {
    "apt-get install rsync": "apt-get update; DEBIAN_FRONTEND=noninteractive apt-get install -y rsync",
    "dnf install rsync": "dnf install -y rsync",
}
"""The form of an install command that runs without questions."""
_DISTRIBUTION_ID = re.compile(r"[a-z0-9._-]{1,40}", re.ASCII)


def install_hint(distribution: str) -> str:
    """Return how to install rsync on the distribution with this os-release(5) `ID`."""
    name = _parse_id(distribution)
    if name in _COMMAND_BY_DISTRIBUTION:
        return f"run `{_COMMAND_BY_DISTRIBUTION[name]}`"
    if _DISTRIBUTION_ID.fullmatch(name):  # the name comes from the node, and must be safe to print
        return f"install the package rsync ({name})"
    return "install the package rsync"


def get_install_script(distribution: str) -> str:
    """Return the script with which root installs rsync on that distribution, or ""."""
    install_command = _COMMAND_BY_DISTRIBUTION.get(_parse_id(distribution), "")
    return _INSTALL_SCRIPTS.get(install_command, "")


def _parse_id(distribution: str) -> str:
    """Return the `ID` of os-release(5) without quotes, in lower case."""
    return distribution.strip().strip("\"'").lower()
