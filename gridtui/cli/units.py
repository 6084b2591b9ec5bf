"""The systemd units of `gridtui watch`, `cron --systemd` and `job dispatch`: build, install, remove and verify them.

The first two are system units that run as the user who installs them. A user unit stops at logout, and gets its sandbox
only where the kernel permits unprivileged user namespaces. So the monitor (`watch`) becomes a user unit only if we
cannot become root.

The unit of the dispatcher, which starts queued jobs, is always a user unit. It has no sandbox, because jobs deliver
files anywhere.

Throughout, `user_unit` says whether a unit belongs to the user's systemd (`systemctl --user`), and `units` maps the
names of unit files to their text. A trial runs a test in a copy of a service, before the service is installed.
`action` is `install`, `remove` or `print`. A new installation keeps the inventory and the options of the installed
service, unless the user gives others: `open_service_fleet` and `choose_value` see to that.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ..errors import GridtuiError, SshError, UsageError
from ..model import clean
from ..settings import SERVICE_VARIABLE
from . import exits, invocation, output
from .service.installed import SCHEDULER_VARIABLES, InstalledCommand, choose_value, open_service_fleet
from .service.trial import MAX_RUNTIME, Service, start_process

if TYPE_CHECKING:
    from ..fleet.core import FleetCore
    from .base import CliContext

FOLDER = Path("/etc/systemd/system")
MARK = "# Written by gridtui, which replaces this file. Make changes with `systemctl edit`."
"""The first line of every unit. A file without it is never changed."""
MAX_EXPOSURE = 3.0
"""The exposure of a service must stay below this. `systemd-analyze security` rates it from 0 to 10."""
CALENDARS = {
    **{f"{minutes}m": f"*:0/{minutes}" for minutes in (1, 2, 5, 10, 15, 30)},
    "1h": "hourly",
    "1d": "07:00",
}
"""The intervals of `cron --every`, as in systemd.time(7)."""

_USER_WATCH = "gridtui-watch.service"
_WATCH_FLAGS = ("--jobs", "--export", "--share=")
"""How the options of the monitor's roles begin."""

_WRITE_FILE = 'umask 077; cat >"$0.new"; chmod "$1" "$0.new"; mv -f "$0.new" "$0"'
"""Replaces the file $0 with standard input, and gives it the mode $1. The Rust `install /dev/stdin` replaces none."""

_SELINUX = Path("/sys/fs/selinux/enforce")
"""Exists if SELinux is enabled. It may be permissive today, and enforcing after the next boot."""
_ENV = "/usr/bin/env"
"""Starts gridtui in a system unit if SELinux is enabled.

There, systemd may not run a program in a home, and one in most other places would stay in systemd's own domain. A
program in /usr/bin enters unconfined_service_t, also with `NoNewPrivileges=`, and may then run any other. See
policy/modules/system/unconfined.te in fedora-selinux/selinux-policy.
"""

# The first lines of [Service] for the monitor, the check and the dispatcher. 143 is the exit status after SIGTERM.
_WATCH = """\
Type=notify
ExecReload=/bin/sh -c "kill -HUP $$MAINPID"
WatchdogSec=60
Restart=on-failure
RestartSec=10
SuccessExitStatus=143
"""
_CHECK = """\
Type=oneshot
TimeoutStartSec=5min
# WARNING and CRITICAL are states of nodes.
SuccessExitStatus=1 2
"""
_JOBS = """\
Type=exec
Restart=on-failure
RestartSec=10
# Do not kill jobs that run on this machine.
KillMode=process
TimeoutStopSec=30
SuccessExitStatus=143
"""
_OWN_MARKS = (MARK.encode(), b"# Template of the job dispatcher unit")
"""How the units that gridtui has written begin. The second mark is that of earlier releases."""

# No ProtectProc, ProcSubset, PrivateDevices or ProtectClock (which closes GPUs), because this machine can be a node.
# No MemoryDenyWriteExecute, because a ProxyCommand can have a JIT compiler.
_KERNEL_SANDBOX = """\
NoNewPrivileges=yes
PrivateMounts=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
LockPersonality=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
"""
_FILE_SANDBOX = """\
ProtectSystem=strict
ProtectHome=read-only
PrivateTmp=yes
RestrictSUIDSGID=yes
SystemCallFilter=~@privileged @resources
UMask=0077
"""


class UnitFinding(NamedTuple):
    """What `gridtui doctor` says about one installed service."""

    ok: bool
    text: str
    fix: str
    service: Service
    """For a trial. That runs without the sandbox, which would need root."""


# The commands


def manage_watch_unit(context: CliContext, action: str, flags: Sequence[str] = (), url: str | None = None) -> int:
    """`install`, `remove` or `print` the unit of the background monitor. Return the exit status.

    The monitor runs with `flags`. `url` is where its alerts go.
    """
    system_name = _name_unit("watch", "service")
    installed_user_units = [name for name, is_user_unit in list_installed() if is_user_unit]
    user_unit = _USER_WATCH in installed_user_units  # an installed user unit stays one
    name = _USER_WATCH if user_unit else system_name
    if action == "remove":
        return _remove([name], user_unit)

    installed = _read_service(name, user_unit) if action == "install" else InstalledCommand()
    fleet = open_service_fleet(context, installed)
    if action == "install" and not user_unit and _must_fall_back_to_user_unit(system_name):
        user_unit = True
        name = _USER_WATCH

    old_flags = [word for word in installed.argv if word.startswith(_WATCH_FLAGS)]
    # Without new flags, the service keeps its old ones, because people repeat the plain command for each new node.
    if old_flags and not flags:
        flags = old_flags
        kept_flags = " ".join(flags)
        output.note(f"the service keeps {kept_flags}; to end that, use --remove first")
    if any(flag.startswith("--share=") for flag in flags):
        require_watcher(fleet)
    if action == "install" and "--jobs" in flags:
        fleet.gate.admit()  # raises in read-only mode, because the dispatcher that this starts changes nodes

    args = ["watch", *flags]
    service = _build_service(
        context, fleet, title="background monitor", args=args, behaviour=_WATCH, user_unit=user_unit
    )
    target = "default.target" if user_unit else "multi-user.target"
    units = {name: f"{service}\n[Install]\nWantedBy={target}\n"}
    if action == "print":
        return _print(units, user_unit)

    status = _install(context, fleet, units, args, url, user_unit)
    _explain_watch_unit(flags, old_flags, user_unit)
    return status


def require_watcher(fleet: FleetCore) -> None:
    """Raise UsageError unless the inventory names a watcher, as `watch --share` needs."""
    if fleet.inventory.watcher is None:
        hint = "fix: add `gridtui_watcher: NODE` to the vars of `all`, with the name of this machine's node"
        raise UsageError("cannot share the monitor: the inventory names no watcher", hint=hint)


def _must_fall_back_to_user_unit(system_name: str) -> bool:
    """Whether the monitor's new unit cannot be a system unit, because sudo fails. This may ask for a password."""
    if not _is_booted():  # without systemd, a user unit would not work either
        return False
    if _is_root() or os.path.lexists(FOLDER / system_name):  # an installed system unit stays one
        return False
    output.note("trying sudo for a system unit; without it, you get a user unit")
    try:
        _require_root(hint="")
    except GridtuiError:
        return True
    return False


def _explain_watch_unit(flags: Sequence[str], old_flags: Sequence[str], user_unit: bool) -> None:
    """After the installation, say which flags the monitor has lost, and whether it lacks the sandbox."""
    dropped_flags = " ".join(sorted(set(old_flags).difference(flags)))
    if dropped_flags:
        output.warning(f"the service no longer has {dropped_flags}; fix: add that to this command")
    if user_unit:
        output.note("a user unit has no sandbox: it can change all your files")
    elif "--jobs" in flags:
        output.note("with --jobs, the sandbox does not protect your files, because jobs deliver results anywhere")


def manage_check_units(context: CliContext, action: str, every: str | None, url: str | None = None) -> int:
    """`install`, `remove` or `print` a service for `check --changed` and its timer.

    `every` is the value of `--every`, or None if it was not given. `url` is where alerts go. Return the exit status.
    """
    service = _name_unit("check", "service")
    timer = _name_unit("check", "timer")
    if action == "remove":
        return _remove([timer, service])
    installed = InstalledCommand()
    if action == "install":
        installed = _read_service(service, user_unit=False)
        old_timer = _query(*_systemctl(user_unit=False), "cat", timer)
        # Without --every, the installed interval stays, and the user reads "the service keeps --every 5m".
        every = choose_value(label="--every ", given=every, installed=_find_interval(old_timer))
    fleet = open_service_fleet(context, installed)

    units = {
        service: _build_service(context, fleet, title="health check", args=["check", "--changed"], behaviour=_CHECK)
    }
    units[timer] = _build_timer(every or "1m")
    if action == "install":
        words = _build_cron_words(units[timer])
        return _install(context, fleet, units, words, url)
    return _print(units)


def _build_timer(every: str) -> str:
    """Return the text of the check's timer. `every` is a key of `CALENDARS`."""
    return (
        f"{MARK}\n"
        "[Unit]\n"
        "Description=gridtui health check\n"
        "\n"
        "[Timer]\n"
        f"OnCalendar={CALENDARS[every]}\n"
        "AccuracySec=1s\n"
        "\n"
        "[Install]\n"
        "WantedBy=timers.target\n"
    )


def _find_interval(timer: str) -> str | None:
    """Return the value of `--every` with which gridtui has written this text of a timer, or None.

    Overrides from `systemctl edit` come later in the text, and do not count.
    """
    intervals = {calendar: name for name, calendar in CALENDARS.items()}
    match = re.search(r"^OnCalendar=(.*)", timer, re.M)
    return intervals.get(match[1]) if match else None


def _build_cron_words(text: str) -> list[str]:
    """Return the gridtui command that writes a timer with this text, such as `cron --systemd --every=5m`, as words."""
    every = _find_interval(text)
    if every in (None, "1m"):  # unknown, or the default
        return ["cron", "--systemd"]
    return ["cron", "--systemd", f"--every={every}"]


def manage_jobs_unit(context: CliContext, action: str) -> int:
    """`install`, `remove` or `print` the user unit of the dispatcher."""
    name = "gridtui-jobs.service"
    if action == "remove":
        return _remove([name], user_unit=True)
    installed = _read_service(name, user_unit=True) if action == "install" else InstalledCommand()
    fleet = open_service_fleet(context, installed, need_nodes=False)
    units = {name: _build_jobs_unit(context, fleet)}
    if action == "print":
        return _print(units, user_unit=True)

    fleet.gate.admit()  # raises in read-only mode, because the dispatcher that this starts changes nodes
    _require_own(name, user_unit=True)
    _write_and_start(units, user_unit=True)
    # Warn of nodes whose keys need an SSH agent, which the unit lacks.
    invocation.note_locked_keys(fleet, "the unit")
    return exits.OK


def _build_jobs_unit(context: CliContext, fleet: FleetCore) -> str:
    """Return the text of the dispatcher's unit."""
    names = ["GRIDTUI_CONFIG", "GRIDTUI_HOST_KEYS", *SCHEDULER_VARIABLES]
    has_scheduler = shutil.which("sbatch") or shutil.which("condor_submit") or os.environ.get("KUBECONFIG")
    if has_scheduler:
        names.append("PATH")  # schedulers and credential plug-ins are often outside systemd's PATH
    # With --standby, the process waits for a running dispatcher to exit, and then takes over.
    args = ["job", "dispatch", "--standby"]
    process_lines = _describe_process(context, fleet, args, _copy_variables(names), user_unit=True)
    return (
        f"{MARK}\n"
        "[Unit]\n"
        "Description=gridtui job dispatcher\n"
        "StartLimitIntervalSec=0\n"
        "\n"
        "[Service]\n"
        f"{_JOBS}{_join_lines(process_lines)}"
        "\n"
        "[Install]\n"
        "WantedBy=default.target\n"
    )


# Names and texts of units


def _is_root() -> bool:
    return os.geteuid() == 0


def _copy_variables(names: Sequence[str]) -> dict[str, str]:
    """Return those of these environment variables that have a value."""
    return {name: os.environ[name] for name in names if os.environ.get(name)}


def _join_lines(lines: Sequence[str]) -> str:
    return "".join(f"{line}\n" for line in lines)


def _get_folder(user_unit: bool) -> Path:
    """Return the directory for unit files, as systemd.unit(5) defines it."""
    if not user_unit:
        return FOLDER
    config_home = os.environ.get("XDG_CONFIG_HOME", "")
    if config_home.startswith("/"):
        return Path(config_home) / "systemd/user"
    return Path.home() / ".config/systemd/user"


def _systemctl(user_unit: bool) -> list[str]:
    return ["systemctl", "--user"] if user_unit else ["systemctl"]


def _format_tool(program: str, user_unit: bool) -> str:
    """Return how a person calls systemctl or journalctl for a unit, such as `sudo systemctl`."""
    if user_unit:
        return f"{program} --user"
    return program if _is_root() else f"sudo {program}"


def _describe_process(
    context: CliContext, fleet: FleetCore, args: list[str], variables: dict[str, str], user_unit: bool
) -> list[str]:
    """Return the line `ExecStart=`, and then the lines `Environment=`, for running gridtui with `args`.

    The process gets the same inventory, settings and state directory as this one.
    """
    argv = invocation.build_argv(context, fleet)
    if not user_unit and os.path.exists(_SELINUX):
        if "=" in argv[0]:  # env would take it for a variable
            raise UsageError(f"cannot run {argv[0]} under SELinux: its path has a `=`", hint="install it elsewhere")
        argv = [_ENV, *argv]
    program, *options = argv
    # systemd expands variables in arguments, but not in the program's path.
    command = [program, *(word.replace("$", "$$") for word in options + args)]
    lines = ["ExecStart=" + " ".join(map(_quote, command))]
    for name, value in (variables | invocation.inherited_variables()).items():
        lines.append("Environment=" + _quote(f"{name}={value}"))
    return lines


def _name_user() -> str:
    """Return the user's name, or the uid if the name is not valid in a unit's name."""
    with contextlib.suppress(KeyError):
        name = pwd.getpwuid(os.geteuid()).pw_name
        if re.fullmatch(r"[a-z_][a-z0-9_-]*", name):
            return name
    return str(os.geteuid())


def _name_unit(purpose: str, kind: str) -> str:
    """Return the name of a system unit, such as `gridtui-watch-ann.service`. Root's units have no user in theirs."""
    if _is_root():
        return f"gridtui-{purpose}.{kind}"
    return f"gridtui-{purpose}-{_name_user()}.{kind}"


def _build_service(
    context: CliContext, fleet: FleetCore, title: str, args: list[str], behaviour: str, user_unit: bool = False
) -> str:
    """Return the sections [Unit] and [Service] of a service that runs gridtui with `args`.

    `title` is for its description. `behaviour` has the first lines of [Service], such as `Type=`. A system unit gets
    a sandbox, which is weaker if the service also starts jobs. A user unit gets none.
    """
    variables = _collect_service_variables(command=args[0])
    runs_jobs = "--jobs" in args
    if runs_jobs:
        variables |= _copy_variables(SCHEDULER_VARIABLES)
        behaviour += "# Do not kill jobs that run on this machine.\nKillMode=process\n"

    if user_unit:
        # Hide a desktop's SSH agent. With it the trial would succeed, but the logins would fail after logout.
        lines = ["Environment=SSH_AUTH_SOCK="]
        sandbox = ""
    else:
        lines = [f"User={_name_user()}"]
        # In the sandbox, this machine's disks look read-only. Process 1 sees how they are really mounted.
        variables["GRIDTUI_MOUNTINFO"] = "/proc/1/mountinfo"
        if runs_jobs:
            sandbox = _build_job_sandbox(fleet)
        else:
            sandbox = _KERNEL_SANDBOX + _FILE_SANDBOX
            # Ansible's default is in the home, which is read-only. The unit has a private /tmp.
            variables["ANSIBLE_LOCAL_TEMP"] = "/tmp"  # noqa: S108
            lines += _list_sandbox_exceptions(fleet)

    lines = _describe_process(context, fleet, args, variables, user_unit) + lines
    if os.path.exists("ansible.cfg"):  # the service finds this file only if it runs in the same directory
        invocation.require_printable(os.getcwd(), "a systemd unit")
        directory = os.getcwd().replace("%", "%%")
        lines.append(f"WorkingDirectory={directory}/")  # this setting takes no quotes
    return (
        f"{MARK}\n"
        "[Unit]\n"
        f"Description=gridtui {title}\n"
        "Wants=network-online.target\n"
        "After=network-online.target remote-fs.target nss-user-lookup.target\n"
        "StartLimitIntervalSec=0\n"
        "\n"
        "[Service]\n"
        f"{behaviour}{_join_lines(lines)}{sandbox}"
    )


def _collect_service_variables(command: str) -> dict[str, str]:
    """Return the environment of a service that runs this gridtui command, such as `watch`."""
    absolute_folders = [folder for folder in os.get_exec_path() if os.path.isabs(folder)]
    variables = {
        "HOME": str(Path.home()),
        "PATH": ":".join(dict.fromkeys(absolute_folders)),  # without duplicates; for ProxyCommand and Ansible
        SERVICE_VARIABLE: command,  # tells the process that it runs as a service
    }
    ansible_config = os.environ.get("ANSIBLE_CONFIG")
    if ansible_config:
        variables["ANSIBLE_CONFIG"] = os.path.abspath(os.path.expanduser(ansible_config))
    return variables


def _build_job_sandbox(fleet: FleetCore) -> str:
    """Return the weaker sandbox of a monitor that also starts jobs."""
    sandbox = "ProtectSystem=full\n"
    # Jobs on this machine would inherit the kernel's sandbox, and could then not build their own.
    may_run_jobs_here = any(node.local for node in fleet.nodes.values())
    if not may_run_jobs_here:
        sandbox += _KERNEL_SANDBOX
    return sandbox


def _list_sandbox_exceptions(fleet: FleetCore) -> list[str]:
    """Return the lines that say which paths and capabilities a service keeps in the full sandbox."""
    from ..settings import state_folder

    # With `-`, the service also starts if the path is missing.
    writable = [_quote(f"-{path}") for path in (state_folder(), *_find_known_hosts(fleet))]
    # Root pings through a raw socket, and may use files in another user's home.
    capabilities = "CAP_NET_RAW CAP_DAC_READ_SEARCH" if _is_root() else ""
    return ["ReadWritePaths=" + " ".join(writable), f"CapabilityBoundingSet={capabilities}"]


def _quote(word: str) -> str:
    """Quote a word as systemd.syntax(7) requires. A `%` is doubled, because systemd would expand it."""
    invocation.require_printable(word, "a systemd unit")
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _find_known_hosts(fleet: FleetCore) -> list[Path]:
    """Return the known_hosts files to which logins may add new host keys. A service must be able to write them."""
    if fleet.settings.ssh.host_keys != "accept-new":
        return []
    from ..ssh.route import RouteCache

    routes = RouteCache(fleet.settings.ssh)
    files = set()
    for node in fleet.nodes.values():
        if node.local:
            continue
        with contextlib.suppress(SshError):  # the service reports this error when it checks the node
            route = routes.route(node)  # how to log in, according to the inventory and ssh_config
            known_hosts = route.pins
            if route.accept_new and known_hosts:
                files.add(known_hosts.absolute())
    files.discard(Path(os.devnull))  # `UserKnownHostsFile /dev/null` means that no keys are stored
    return sorted(files)


# Installing and removing


def _print(units: dict[str, str], user_unit: bool = False) -> int:
    """Print the units, each followed by its path. Return the exit status."""
    output.data("\n".join(f"{text}# End of {_get_folder(user_unit) / name}\n" for name, text in units.items()))
    return exits.OK


def _install(
    context: CliContext,
    fleet: FleetCore,
    units: dict[str, str],
    words: list[str],
    url: str | None,
    user_unit: bool = False,
) -> int:
    """Run a trial of the first unit, which is the service, and then install all units. Return the exit status.

    `words` are the command that installs them and its options, such as `watch --jobs`. `url` is where alerts go.
    """
    from .._base.store import ensure_state_dir
    from .service.setup import prepare_service

    if not _is_booted():
        raise GridtuiError("cannot install a unit: systemd is not running", hint="use cron: gridtui cron --install")
    for name in units:
        _require_own(name, user_unit)
    argv = invocation.build_argv(context, fleet)
    service_name, service_text = next(iter(units.items()))
    has_private_tmp = _FILE_SANDBOX in service_text
    if has_private_tmp:
        _reject_temporary_paths([*argv, str(ensure_state_dir())])

    if user_unit:
        # Test that we can reach the user's systemd, before anything is written.
        hint = "log in directly, not with su; or use cron: gridtui cron --install"
        _run(["systemctl", "--user", "daemon-reload"], hint=hint, user_unit=True)
    else:
        _require_root("print the unit, and ask an administrator to install it; or use cron: gridtui cron --install")
    _create_known_hosts(fleet)

    def start_trial(args: list[str]) -> str:
        exec_start_line = _describe_process(context, fleet, args, variables={}, user_unit=user_unit)[0]
        return _run_copy(service_name, service_text, exec_start_line, user_unit)

    install_command = invocation.build_install_command(argv, *words)
    service = Service(service_name, install=install_command, start=start_trial, jobs="--jobs" in words)
    status = prepare_service(fleet, service, url)  # stores the URL, runs the trial, and reports its result
    _write_and_start(units, user_unit)
    return status


def _create_known_hosts(fleet: FleetCore) -> None:
    """Create the missing known_hosts files, because the sandbox can make only an existing file writable."""
    for path in _find_known_hosts(fleet):
        with contextlib.suppress(OSError):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.close(os.open(path, os.O_CREAT | os.O_RDONLY, 0o600))


def _reject_temporary_paths(words: Sequence[str]) -> None:
    """Raise UsageError if one of the words is a path that a service with `PrivateTmp=` would not see."""
    for word in words:
        if os.path.isabs(word) and os.path.realpath(word).startswith(("/tmp/", "/var/tmp/")):  # noqa: S108
            raise UsageError(f"cannot use {word}: the unit has its own temporary directories", hint="move it")


def _run_copy(name: str, text: str, command: str, user_unit: bool) -> str:
    """Run a temporary copy of a service once, with its sandbox and overrides. Return why that failed, or "".

    `text` is the service's unit file. `command` is the line `ExecStart=` that replaces its own.
    """
    folder = _get_folder(user_unit)
    systemctl = _systemctl(user_unit)
    path = folder / f"gridtui-trial-{os.getpid()}.service"
    override_files = sorted(map(str, (folder / f"{name}.d").glob("*.conf")))
    # Read them with `cat`, which runs as root for a system unit: they may be unreadable for the user.
    overrides = [_run(["cat", file], user_unit=user_unit) for file in override_files]
    # These settings come last, so they win. An empty value resets a list.
    run_once = (
        "[Unit]\n"
        "CollectMode=inactive-or-failed\n"
        "[Service]\n"
        "Type=oneshot\n"
        "Restart=no\n"
        "WatchdogSec=0\n"
        "SuccessExitStatus=\n"
        f"TimeoutStartSec={MAX_RUNTIME}\n"
        "ExecStart=\n"
        f"{command}\n"
    )
    journalctl = "journalctl --user" if user_unit else "journalctl"
    try:
        _write(path, "\n".join([text, *overrides, run_once]), user_unit, mode=0o600)  # an override may hold a secret
        _run([*systemctl, "daemon-reload"], user_unit=user_unit)
        _run([*systemctl, "start", path.name], hint=f"see `{journalctl} -u {path.name}`", user_unit=user_unit)
    except GridtuiError as error:
        return str(error)
    finally:
        _run(["rm", "-f", "--", str(path)], user_unit=user_unit)
    return ""


def _write(path: Path, text: str, user_unit: bool, mode: int = 0o644) -> None:
    """Write a unit file. For a system unit, that needs root."""
    from .._base.store import files

    if user_unit:
        path.parent.mkdir(parents=True, exist_ok=True)
        files.write(path, text, mode)
    else:
        _run(["sh", "-ec", _WRITE_FILE, str(path), f"{mode:o}"], text)


def _write_and_start(units: dict[str, str], user_unit: bool = False) -> None:
    """Write the units, then enable and start the last one."""
    for name, text in units.items():
        path = _get_folder(user_unit) / name
        _write(path, text, user_unit)
        output.note(f"wrote {path}")

    names = list(units)
    service = names[0]
    last = names[-1]  # the timer, if there is one
    journalctl = _format_tool("journalctl", user_unit)
    log = f"{journalctl} -u {service}"
    if user_unit:
        hint = f"fix: systemctl --user daemon-reload && systemctl --user enable --now {last}"
    else:
        hint = f"see `{log}`"
    for args in (["daemon-reload"], ["enable", last], ["restart", last]):
        _run([*_systemctl(user_unit), *args], hint=hint, user_unit=user_unit)
    output.note(f"started {last} for the user {_name_user()}; log: {log}")
    if user_unit and not _lingers():
        output.note("the unit stops when you log out; `loginctl enable-linger` keeps it running")


def _lingers() -> bool:
    """Whether the user's units keep running after logout, because of `loginctl enable-linger`."""
    return Path("/var/lib/systemd/linger", _name_user()).exists()


def _remove(names: Sequence[str], user_unit: bool = False) -> int:
    """Stop, disable and delete those of the units that are installed. Return the exit status."""
    folder = _get_folder(user_unit)
    systemctl = _systemctl(user_unit)
    installed = [name for name in names if os.path.lexists(folder / name)]
    if not installed:
        output.note(f"{names[0]} is not installed")
        return exits.OK
    for name in installed:
        _require_own(name, user_unit)
    if not user_unit:
        _require_root(f"ask an administrator to disable and delete {folder / installed[0]}")

    disable = [*systemctl, "disable", "--now", *installed]
    hint = "it may still be running"
    if user_unit:
        try:
            _run(disable, hint=hint, user_unit=True)
        finally:  # delete the files even if the user's systemd cannot be reached
            for name in installed:
                (folder / name).unlink()
    else:
        _run(disable, hint=hint)
        _run(["rm", "--", *(str(folder / name) for name in installed)])

    _run([*systemctl, "daemon-reload"], user_unit=user_unit)
    for name in installed:
        # systemd would go on listing a failed unit, even after its file is gone.
        if _query(*systemctl, "is-failed", name) == "failed":
            _run([*systemctl, "reset-failed", name], user_unit=user_unit)
        output.note(f"removed {folder / name}")
    return exits.OK


def _is_booted() -> bool:
    """Whether systemd is running. This is the test of sd_booted(3)."""
    return os.path.isdir("/run/systemd/system")


def _require_own(name: str, user_unit: bool = False) -> None:
    """Raise if a unit of this name exists, in any of systemd's directories, and gridtui did not write it."""
    path = _get_folder(user_unit) / name
    if os.path.lexists(path):
        is_foreign = not _has_own_mark(path)
    else:
        # Ask systemd whether it has found the unit in another directory.
        other_path = _query(*_systemctl(user_unit), "show", "--property=FragmentPath", "--value", name)
        is_foreign = os.path.exists(other_path)
        path = Path(other_path)
    if is_foreign:
        raise GridtuiError(f"cannot change {path}: gridtui did not write it", hint="move it away first")


def _has_own_mark(path: Path) -> bool:
    """Whether the path is a file that gridtui has written. A link is not."""
    try:
        return not path.is_symlink() and path.read_bytes().startswith(_OWN_MARKS)
    except OSError:
        return False


def _require_root(hint: str) -> None:
    """Raise GridtuiError with `hint` unless we are root, or sudo works."""
    try:
        _run(["true"])  # this becomes `sudo true` unless we are root
    except GridtuiError as error:
        raise GridtuiError(f"a system unit needs root: {error.message}", hint=hint) from None


def _run(argv: list[str], text: str = "", hint: str = "", user_unit: bool = False) -> str:
    """Run a command with `text` as its input, and return its output. A failure raises GridtuiError with `hint`.

    For a system unit, the command runs as root, through sudo if needed. There is no time limit, because sudo may ask
    for a password, and systemctl has its own limit.
    """
    if not user_unit and not _is_root():
        sudo = ["sudo"] if sys.stdin.isatty() else ["sudo", "-n"]  # with -n, it fails instead of asking
        argv = [*sudo, *argv]
    try:
        done = subprocess.run(argv, input=os.fsencode(text), capture_output=True, check=False)
    except OSError as error:
        raise GridtuiError(f"cannot run {argv[0]}: {error.strerror}", hint=hint) from None
    if done.returncode:
        first_line, _, _ = done.stderr.decode("utf-8", "replace").strip().partition("\n")
        reason = first_line.rstrip(".")
        raise GridtuiError(f"`{shlex.join(argv)}` failed: {clean(reason, 300)}", hint=hint)
    return os.fsdecode(done.stdout)


def _query(*argv: str) -> str:
    """Return a command's output, or '' if it cannot run."""
    try:
        done = subprocess.run(argv, capture_output=True, check=False, timeout=30, env={**os.environ, "LC_ALL": "C"})
    except OSError, subprocess.TimeoutExpired:
        return ""
    return os.fsdecode(done.stdout).strip()


# Inspecting what is installed


def list_installed() -> list[tuple[str, bool]]:
    """Return the installed services of the monitor and the check, as pairs of name and `user_unit`."""
    units = [
        (_name_unit("watch", "service"), False),
        (_USER_WATCH, True),
        (_name_unit("check", "service"), False),
    ]
    return [(name, user_unit) for name, user_unit in units if os.path.lexists(_get_folder(user_unit) / name)]


def _read_service(name: str, user_unit: bool) -> InstalledCommand:
    """Return the command, variables and directory of an installed service. Overrides from `systemctl edit` count."""
    text = _query(*_systemctl(user_unit), "cat", name)
    if not text:  # after su, the user's systemd cannot be asked
        with contextlib.suppress(OSError):
            text = os.fsdecode((_get_folder(user_unit) / name).read_bytes())

    argv = []
    variables: dict[str, str] = {}
    directory = "/"
    # The lines look like `ExecStart="/usr/bin/gridtui" "watch"` and `Environment="HOME=/home/ann"`.
    # In a unit file, `%%` stands for `%`, and `$$` in an argument for `$`.
    for line in text.replace("%%", "%").splitlines():
        key, _, value = line.partition("=")
        with contextlib.suppress(ValueError):  # skip a line that cannot be parsed
            if key == "ExecStart":
                program, *args = shlex.split(value)
                argv = [program, *(word.replace("$$", "$") for word in args)]
                if program == _ENV and len(argv) > 1 and os.path.isabs(argv[1]):
                    del argv[0]
            elif key == "Environment":
                variables |= dict(word.split("=", 1) for word in shlex.split(value))
            elif key == "WorkingDirectory":
                directory = value
    return InstalledCommand(argv, variables, directory)


def diagnose_units() -> list[UnitFinding]:
    """Return a finding for each of the user's installed services, if systemd is running."""
    return [_diagnose_service(name, user_unit) for name, user_unit in list_installed() if _is_booted()]


def _diagnose_service(name: str, user_unit: bool) -> UnitFinding:
    """Read an installed service, work out the command that would install it again, and diagnose it."""
    argv, variables, directory = _read_service(name, user_unit)
    # `program` is gridtui with its global options. `words` are the command that installs this service.
    program = list(takewhile(lambda word: word not in ("check", "watch"), argv))
    if name == _name_unit("check", "service"):
        unit_to_enable = _name_unit("check", "timer")
        timer_text = _query("systemctl", "cat", unit_to_enable)
        words = _build_cron_words(timer_text)
    else:
        unit_to_enable = name
        words = list(argv[len(program) :]) or ["watch"]
    reinstall = invocation.build_install_command(program, *words)

    def start_trial(args: list[str]) -> str:
        return start_process(program + args, variables, directory)

    service = Service(name, install=reinstall, start=start_trial, jobs="--jobs" in words)
    ok, text, fix = _diagnose_unit(unit_to_enable, name, argv, reinstall, user_unit)
    return UnitFinding(ok, text, fix, service)


def _diagnose_unit(
    unit: str, service: str, argv: Sequence[str], reinstall: str, user_unit: bool
) -> tuple[bool, str, str]:
    """Return whether a service works, a description, and the command that fixes it.

    `unit` is what must be enabled: the service itself, or its timer. `argv` is the service's command line.
    """
    systemctl = _format_tool("systemctl", user_unit)
    journalctl = _format_tool("journalctl", user_unit)
    log = f"{journalctl} -e -u {service}"
    # Test whether the command line still runs this version of gridtui, and whether its files exist.
    fault = invocation.diagnose(argv, "systemd")
    if fault:
        return False, f"{service}: {fault}", reinstall

    enabled = _query(*_systemctl(user_unit), "is-enabled", unit) or "missing"
    active = _query(*_systemctl(user_unit), "is-active", unit)
    if enabled != "enabled" or active == "inactive":
        return False, f"{unit} is {enabled} and {active}", f"{systemctl} enable --now {unit}"
    if active not in ("active", "reloading"):
        return False, f"{unit} is not running: {active}", log
    if _query(*_systemctl(user_unit), "is-failed", service) == "failed":
        return False, f"the last run of {service} failed", log
    if user_unit and not _lingers():
        return False, f"{unit} stops when you log out", "loginctl enable-linger"
    if user_unit or "--jobs" in argv:
        return True, f"{unit} is active and calls this gridtui; no sandbox protects your files", ""

    # The line looks like `Overall exposure level for gridtui-watch.service: 2.1 OK`. Less is safer.
    match = re.search(r"Overall exposure level for \S+ ([\d.]+)", _query("systemd-analyze", "security", service))
    if match and float(match[1]) >= MAX_EXPOSURE:
        text = f"{service} has exposure {match[1]}, which should be below {MAX_EXPOSURE:g}"
        # `revert` removes the overrides that may have weakened the sandbox.
        return False, text, f"{systemctl} revert {service} && {reinstall}"
    exposure = match[1] if match else "not measured"
    return True, f"{unit} is active and calls this gridtui; exposure {exposure}", ""
