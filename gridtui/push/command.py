"""Build rsync's command line and environment for one node, and the command that installs rsync.

File names travel inside rsync's protocol (`-s`, rsync(1) `--secluded-args`), never through a shell, so spaces, quotes, newlines, leading
dashes and non-UTF-8 bytes arrive unchanged.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache

from .._base import platform
from ..model import Node
from ..ssh import portable, preamble, system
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
"""With `--files-from`, rsync then leaves the directories above the listed names as they are, and follows those that are links."""
IN_PLACE = "--inplace"
"""Write into the existing file. rsync does not accept it together with `--partial-dir`."""
KEEP_MODES = ("--no-perms", "--executability")
"""Existing files keep their mode, except for the execute bits. The umask applies to new ones."""
COMPARE_NANOSECONDS = "--modify-window=-1"
"""By default, rsync skips a file that has changed within one second and kept its size. The receiver needs rsync 3.1.3."""
_PULL_OPTIONS = ("--no-devices", "--chmod=Fug-s")
"""A node's device files and set-user-ID programs must give nobody rights on this machine."""

# The flock(1) file is in a directory private to the login user, because any user who can open a lock can hold it. After locking, the script
# checks that the file still exists, since the previous holder removes it. Nothing is locked if the directory or file has an unexpected type
# or owner, or if /proc is unavailable. There is no final exec: sudo closes inherited descriptors, so this shell holds the lock until rsync
# exits, even after the connection breaks.
_WITH_LOCK = (
    'echo {mark} >&2; export LC_ALL=C; l=$1; shift; [ "$1" != sudo ] || command -v sudo >/dev/null 2>&1 || {{ echo {no_sudo} >&2; exit 127; }}; '
    'command -v rsync >/dev/null 2>&1 || {{ i=; [ -r /etc/os-release ] && i=$(. /etc/os-release; echo "$ID"); '
    'echo "{missing} $i" >&2; exit 127; }}; '
    "d=/tmp/.gridtui-$(id -u); "
    'if [ -n "$l" ] && command -v flock >/dev/null 2>&1; then l=$d/$l; n=0; while :; do n=$((n+1)); mkdir -m 700 "$d" 2>/dev/null; '
    'if [ -L "$d" ] || {{ [ -e "$d" ] && [ ! -O "$d" ]; }}; then l=; break; fi; '
    '[ -e "$l" ] || [ -L "$l" ] || (umask 022; set -C; : >"$l") 2>/dev/null; '
    'if [ -L "$l" ] || [ "$n" -gt 50 ]; then l=; break; fi; '
    'if [ -f "$l" ] && [ -r "$l" ]; then command exec 9<"$l" || continue; '
    "flock -n 9 || {{ echo {busy} >&2; exit 75; }}; "
    '[ -e /proc/self/fd/9 ] || break; [ "$l" -ef /proc/self/fd/9 ] && break; '
    'elif [ -e "$l" ]; then l=; break; fi; done; else l=; fi; '
    '{begin}"$@"; s=$?; [ "$1 $s" != "sudo 1" ] || echo {sudo_failed} >&2; '
    '[ -z "$l" ] || {{ rm -f "$l"; rmdir "$d" 2>/dev/null; }}; exit $s'
)
# rsync's data follows the password through the pipe $0. In a pipeline, the shell would keep rsync's input open after ssh has exited.
_PREFIX_INPUT = 'exec 3<&0; cat <&3 >"$0" 2>/dev/null & exec "$@" <"$0" 3<&-'


def lock_name(destination: str) -> str:
    """Return the name of a destination's lock file in `/tmp/.gridtui-<uid>` on the node."""
    return "push-" + hashlib.sha256(os.fsencode(normalise_destination(destination))).hexdigest()[:24]


def build_remote_command(plan: TransferPlan, prints: bool = False, has_password: bool = False) -> str:
    """Return the shell text for `--rsync-path`, which finds rsync, holds the lock and applies sudo.

    A marker on standard error ends the login shell's own messages. If the login shell `prints` to standard output, it gets a marker too.
    """
    locked = plan.direction is Direction.PUSH and not plan.options.dry_run
    begin = f"echo {preamble.MARK}; " if prints else ""
    script = _WITH_LOCK.format(
        mark=preamble.MARK, missing=MISSING, busy=BUSY, no_sudo=NO_SUDO, sudo_failed=SUDO_FAILED, begin=begin
    )
    # With -k, sudo reads the password even if it still remembers an earlier one.
    root = ("sudo", "-k", "-S", "-p", "") if has_password else ("sudo", "-n") if plan.options.sudo else ()
    words = [lock_name(plan.destination) if locked else "", *root, "rsync"]
    return portable(script, *words)


def build_file_options(wanted: TransferOptions) -> list[str]:
    """Return the rsync options that determine how files are compared and written.

    Owners and groups are not copied, because a name or number means someone else on another machine.
    """
    user, _, group = wanted.chown.partition(":")
    flags = {
        "--no-owner": not user,
        "--no-group": not group,
        "--sparse": wanted.sparse,
        "--hard-links": wanted.hard_links,
        "--checksum": wanted.checksum,
        f"--chmod={wanted.chmod}": wanted.chmod,
        f"--chown={wanted.chown}": wanted.chown,
    }
    return ["--archive", *(flag for flag, given in flags.items() if given)]


@cache
def find_rsync_problem() -> str:
    """Return why this machine's rsync cannot be used, or ''. That of macOS lacks `--info`, `--outbuf` and `-s`. Blocks."""
    if platform.LINUX:
        return ""
    import subprocess

    try:
        text = subprocess.run(["rsync", "--version"], capture_output=True, check=False).stdout
    except OSError:
        text = b""
    version = re.match(rb"rsync +version v?(\d+)\.(\d+)", text)
    is_usable = version and (int(version[1]), int(version[2])) >= (3, 1)
    return "" if is_usable else "this machine needs rsync 3.1 or later: brew install rsync"


def build_options(plan: TransferPlan, progress: bool = False) -> list[str]:
    """Return rsync's options, except for the connection. With `progress`, rsync prints a line per file and per second."""
    wanted = plan.options
    words = [
        *build_file_options(wanted),
        *(_PULL_OPTIONS if plan.direction is Direction.PULL else ()),
        "-s",  # the long name changed with 3.2.6
        "--partial",
        *(() if IN_PLACE in wanted.more else (f"--partial-dir={PARTIAL_DIRECTORY}",)),
        "--no-human-readable",
        "--outbuf=L",
        f"--info={'stats2,progress2' if progress and not wanted.dry_run else 'stats2'}",
        f"--timeout={wanted.timeout}",
    ]
    flags = {
        "--delete": wanted.delete,
        "--dry-run": wanted.dry_run,
        "--compress": wanted.compress,
        "--whole-file": wanted.whole_file,
        "--out-format=%i %n%L": wanted.dry_run,
    }
    words += [flag for flag, given in flags.items() if given]
    if wanted.rate:
        words.append(f"--bwlimit={max(1, wanted.rate // 1024)}")  # KiB per second
    return [*words, *wanted.filters, *wanted.more]


def split_plan(
    plan: TransferPlan, is_listed: bool, replaced_directories: Sequence[str], replaced_files: Sequence[str]
) -> tuple[TransferPlan | None, TransferPlan]:
    """Return the plans that delete and that copy, for a push with a file list: rsync deletes only in directories that it sends.

    If every file `is_listed`, the copy needs no filters and no recursion. The other arguments are those of a `Destination`.
    """
    wanted = plan.options
    rules = [f"--exclude=/{_escape_rule(name)}" for name in replaced_files]  # the deletion would fail to look into them
    force = []
    if wanted.filters:
        # Only the deletion knows which files the filters protect. It removes a directory if it does not see the file that replaces it.
        rules += [f"--filter=hide /{_escape_rule(name)}" for name in replaced_directories]
    if wanted.delete and (wanted.dry_run or not wanted.filters):
        # Lets a file replace a directory, as --delete would. In a dry run, the deletion has left that directory there.
        force = ["--force"]
    only_delete = ("--existing", "--ignore-existing", "--no-perms", "--no-owner", "--no-group", "--no-times")
    deletion = replace(
        wanted, chmod="", chown="", checksum=False, filters=(*rules, *wanted.filters), more=(*wanted.more, *only_delete)
    )
    recursive = [] if is_listed else ["--recursive"]
    copy = replace(wanted, delete=False, filters=(), more=(*wanted.more, *force, *recursive))
    return replace(plan, options=deletion) if wanted.delete else None, replace(plan, options=copy)


def _escape_rule(name: str) -> str:
    """In a filter rule, a backslash is special only if there is also a wildcard (rsync(1), PATTERN MATCHING RULES)."""
    return re.sub(r"[*?[\\]", r"\\\g<0>", name) if WILDCARD.search(name) else name


def build_argv(
    plan: TransferPlan,
    node: Node,
    ssh: list[str],
    rate: int | None = None,
    progress: bool = False,
    prints: bool = False,
    file_list: str = "",
    password_pipe: str = "",
) -> list[str]:
    """Return the whole command line. `ssh` is the argument list up to the host, and `rate` is in bytes per second.

    `file_list` is a file with absolute paths, which replace the sources. `password_pipe` is a named pipe that holds the line for sudo.
    """
    ssh = preamble.wrap_with_filter(ssh) if prints else ssh
    rsh = system.rsh(["/bin/sh", "-c", _PREFIX_INPUT, password_pipe, *ssh] if password_pipe else ssh)
    argv = [
        "rsync",
        *build_options(plan, progress),
        f"--rsh={rsh}",
        f"--rsync-path=exec {build_remote_command(plan, prints, bool(password_pipe))}",
    ]
    if prints:
        argv.append(preamble.BLOCKING)
    rate = min(filter(None, (rate, node.bwlimit)), default=None)
    if rate and (not plan.options.rate or rate < plan.options.rate):
        argv.append(f"--bwlimit={max(1, rate // 1024)}")
    if plan.direction is Direction.PUSH:
        sources = ["--", *map(local_path, plan.sources)]
        if file_list:
            sources = [f"--files-from={file_list}", *FILE_LIST, "--", "/"]
        return [*argv, *sources, system.rsync_path(node, remote_path(plan.destination))]
    first, *more = (remote_path(source) for source in plan.sources)
    return [
        *argv,
        "--",
        system.rsync_path(node, first),
        # An empty host repeats the first one (rsync(1), ADVANCED USAGE).
        *(f":{source}" for source in more),
        pull_directory(plan, node.name) + "/",
    ]


def pull_directory(plan: TransferPlan, node: str) -> str:
    """Return the local directory for a pull from a node: `DEST/<node>`."""
    # A node name with a slash, or only dots, would escape DEST.
    name = node.replace("/", "∕")
    return os.path.join(local_path(plan.destination), f"_{name}" if name in (".", "..", "") else name)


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
    return f"install the package rsync ({name})" if _DISTRIBUTION_ID.fullmatch(name) else "install the package rsync"


def get_install_script(distribution: str) -> str:
    """Return the script with which root installs rsync on that distribution, or ""."""
    install_command = _COMMAND_BY_DISTRIBUTION.get(_parse_id(distribution), "")
    return _INSTALL_SCRIPTS.get(install_command, "")


def _parse_id(distribution: str) -> str:
    return distribution.strip().strip("\"'").lower()
