"""The systemd units of `gridtui watch`, `cron --systemd` and `job dispatch`: build, install, remove and verify them.

The first two are system units that run as the user who installs them. A user unit stops at logout, and gets its sandbox only where the
kernel permits unprivileged user namespaces, so the monitor becomes one only without root.
The dispatcher's is a user unit without a sandbox, because jobs deliver files anywhere.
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
from typing import TYPE_CHECKING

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
"""On the scale of `systemd-analyze security`, from 0 to 10."""
CALENDARS = {
    **{f"{minutes}m": f"*:0/{minutes}" for minutes in (1, 2, 5, 10, 15, 30)},
    "1h": "hourly",
    "1d": "07:00",
}
"""The intervals of `cron --every`, as in systemd.time(7)."""

_USER_WATCH = "gridtui-watch.service"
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
"""The second is that of earlier releases."""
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


def manage_watch_unit(context: CliContext, action: str, flags: Sequence[str] = (), url: str | None = None) -> int:
    """`install`, `remove` or `print` the unit of the background monitor, which runs with `flags`."""
    name = _name_unit("watch", "service")
    user = (_USER_WATCH, True) in list_installed()
    if action == "remove":
        return _remove([_USER_WATCH if user else name], user)
    before = _read_service(_USER_WATCH if user else name, user) if action == "install" else InstalledCommand()
    fleet = open_service_fleet(context, before)
    if action == "install" and _is_booted() and os.geteuid() and not (user or os.path.lexists(FOLDER / name)):
        output.note("trying sudo for a system unit; without it, you get a user unit")
        try:
            _require_root("")
        except GridtuiError:
            user = True
    name = _USER_WATCH if user else name
    installed = {"--jobs", "--export"}.intersection(before.argv)
    if installed and not flags:  # the command is repeated for each new node
        flags = sorted(installed, reverse=True)
        output.note(f"the service keeps {' '.join(flags)}; to end that, use --remove first")
    if action == "install" and "--jobs" in flags:
        fleet.gate.admit()  # the dispatcher that this starts changes nodes
    args = ["watch", *flags]
    service = _build_service(context, fleet, "background monitor", args, _WATCH, user)
    units = {name: f"{service}\n[Install]\nWantedBy={'default' if user else 'multi-user'}.target\n"}
    if action == "print":
        return _print(units, user)
    status = _install(context, fleet, units, args, url, user)
    dropped = installed.difference(flags)
    if dropped:
        output.warning(f"the service no longer has {' '.join(sorted(dropped))}; fix: add that to this command")
    if user:
        output.note("a user unit has no sandbox: it can change all your files")
    elif "--jobs" in flags:
        output.note("with --jobs, the sandbox does not protect your files, because jobs deliver results anywhere")
    return status


def manage_check_units(context: CliContext, action: str, every: str | None, url: str | None = None) -> int:
    """`install`, `remove` or `print` a service for `check --changed` and its timer. `every` is None if it was not given."""
    service = _name_unit("check", "service")
    timer = _name_unit("check", "timer")
    if action == "remove":
        return _remove([timer, service])
    before = InstalledCommand()
    if action == "install":
        before = _read_service(service, user=False)
        every = choose_value("--every ", every, _find_interval(_query(*_systemctl(user=False), "cat", timer)))
    fleet = open_service_fleet(context, before)
    units = {
        service: _build_service(context, fleet, "health check", ["check", "--changed"], _CHECK),
        timer: f"{MARK}\n[Unit]\nDescription=gridtui health check\n\n"
        f"[Timer]\nOnCalendar={CALENDARS[every or '1m']}\nAccuracySec=1s\n\n[Install]\nWantedBy=timers.target\n",
    }
    return _install(context, fleet, units, _describe_timer(units[timer]), url) if action == "install" else _print(units)


def _find_interval(timer: str) -> str | None:
    """Return the `--every` with which gridtui has written the text of a timer. Overrides follow that text, and do not count."""
    intervals = {calendar: name for name, calendar in CALENDARS.items()}
    match = re.search(r"^OnCalendar=(.*)", timer, re.M)
    return intervals.get(match[1]) if match else None


def _describe_timer(text: str) -> list[str]:
    """Return the arguments with which gridtui writes this timer."""
    every = _find_interval(text)
    if every in (None, "1m"):
        return ["cron", "--systemd"]
    return ["cron", "--systemd", f"--every={every}"]


def manage_jobs_unit(context: CliContext, action: str) -> int:
    """`install`, `remove` or `print` the user unit of the dispatcher."""
    name = "gridtui-jobs.service"
    if action == "remove":
        return _remove([name], user=True)
    before = _read_service(name, user=True) if action == "install" else InstalledCommand()
    fleet = open_service_fleet(context, before, need_nodes=False)
    names = ["GRIDTUI_CONFIG", "GRIDTUI_HOST_KEYS", *SCHEDULER_VARIABLES]
    if any(map(shutil.which, ("sbatch", "condor_submit"))) or os.environ.get("KUBECONFIG"):
        names.append("PATH")  # schedulers and credential plug-ins are often outside systemd's
    variables = {name: os.environ[name] for name in names if os.environ.get(name)}
    lines = "".join(
        f"{line}\n" for line in _describe_process(context, fleet, ["job", "dispatch", "--standby"], variables)
    )
    units = {
        name: f"{MARK}\n[Unit]\nDescription=gridtui job dispatcher\nStartLimitIntervalSec=0\n\n"
        f"[Service]\n{_JOBS}{lines}\n[Install]\nWantedBy=default.target\n"
    }
    if action == "print":
        return _print(units, user=True)
    fleet.gate.admit()  # the dispatcher that this starts changes nodes
    _require_own(name, user=True)
    _write_and_start(units, user=True)
    invocation.note_locked_keys(fleet, "the unit")
    return exits.OK


def _get_folder(user: bool) -> Path:
    """As in systemd.unit(5)."""
    base = os.environ.get("XDG_CONFIG_HOME", "")
    return (Path(base) if base.startswith("/") else Path.home() / ".config") / "systemd/user" if user else FOLDER


def _systemctl(user: bool) -> list[str]:
    return ["systemctl", "--user"] if user else ["systemctl"]


def _describe_process(context: CliContext, fleet: FleetCore, args: list[str], variables: dict[str, str]) -> list[str]:
    """Return the lines that run a command with the inventory, settings and state of this invocation."""
    program, *options = invocation.build_argv(context, fleet)
    # systemd expands variables in arguments, but not in the program's path.
    command = [program, *(word.replace("$", "$$") for word in options + args)]
    pairs = (variables | invocation.inherited_variables()).items()
    return [
        f"ExecStart={' '.join(map(_quote, command))}",
        *(f"Environment={_quote(f'{name}={value}')}" for name, value in pairs),
    ]


def _name_user() -> str:
    """Return the user's name, or the uid if the name is not valid in a unit's name."""
    with contextlib.suppress(KeyError):
        if re.fullmatch(r"[a-z_][a-z0-9_-]*", name := pwd.getpwuid(os.geteuid()).pw_name):
            return name
    return str(os.geteuid())


def _name_unit(purpose: str, kind: str) -> str:
    return f"gridtui-{purpose}-{_name_user()}.{kind}" if os.geteuid() else f"gridtui-{purpose}.{kind}"


def _build_service(
    context: CliContext, fleet: FleetCore, title: str, args: list[str], behaviour: str, user: bool = False
) -> str:
    from ..settings import state_folder

    variables = {
        "HOME": str(Path.home()),
        "PATH": ":".join(dict.fromkeys(filter(os.path.isabs, os.get_exec_path()))),  # for ProxyCommand and Ansible
        SERVICE_VARIABLE: args[0],
    }
    config = os.environ.get("ANSIBLE_CONFIG")
    if config:
        variables["ANSIBLE_CONFIG"] = os.path.abspath(os.path.expanduser(config))
    jobs = "--jobs" in args
    if jobs:
        variables |= {name: os.environ[name] for name in SCHEDULER_VARIABLES if os.environ.get(name)}
        behaviour += "# Do not kill jobs that run on this machine.\nKillMode=process\n"
    if user:
        lines, sandbox = ["Environment=SSH_AUTH_SOCK="], ""  # a desktop's agent would pass the trial, and end at logout
    else:
        lines = [f"User={_name_user()}"]
        variables["GRIDTUI_MOUNTINFO"] = "/proc/1/mountinfo"  # the sandbox shows disks as read-only
        if jobs:  # those on this machine inherit the sandbox, and must be able to build their own
            sandbox = "ProtectSystem=full\n" + _KERNEL_SANDBOX * (not any(node.local for node in fleet.nodes.values()))
        else:
            sandbox = _KERNEL_SANDBOX + _FILE_SANDBOX
            variables["ANSIBLE_LOCAL_TEMP"] = "/tmp"  # noqa: S108 - private to the unit; the default is in the read-only home
            # With `-`, the service also starts if the path is missing.
            writable = [f"-{path}" for path in (state_folder(), *_find_known_hosts(fleet))]
            lines += [
                f"ReadWritePaths={' '.join(map(_quote, writable))}",
                # Root pings through a raw socket, and may use files in another user's home.
                f"CapabilityBoundingSet={'' if os.geteuid() else 'CAP_NET_RAW CAP_DAC_READ_SEARCH'}",
            ]
    lines = _describe_process(context, fleet, args, variables) + lines
    if os.path.exists("ansible.cfg"):
        invocation.require_printable(os.getcwd(), "a systemd unit")
        lines.append(f"WorkingDirectory={os.getcwd().replace('%', '%%')}/")  # this setting takes no quotes
    return (
        f"{MARK}\n[Unit]\nDescription=gridtui {title}\nWants=network-online.target\n"
        "After=network-online.target remote-fs.target nss-user-lookup.target\nStartLimitIntervalSec=0\n\n"
        f"[Service]\n{behaviour}" + "".join(f"{line}\n" for line in lines) + sandbox
    )


def _quote(word: str) -> str:
    """Quote a word per systemd.syntax(7), and escape specifiers."""
    invocation.require_printable(word, "a systemd unit")
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _find_known_hosts(fleet: FleetCore) -> list[Path]:
    """Return the files to which new host keys are added."""
    if fleet.settings.ssh.host_keys != "accept-new":
        return []
    from ..ssh.route import RouteCache

    routes = RouteCache(fleet.settings.ssh)
    files = set()
    for node in fleet.nodes.values():
        with contextlib.suppress(SshError):  # the check reports it
            if not node.local and (route := routes.route(node)).accept_new and route.pins:
                files.add(route.pins.absolute())
    return sorted(files - {Path(os.devnull)})


def _print(units: dict[str, str], user: bool = False) -> int:
    output.data("\n".join(f"{text}# End of {_get_folder(user) / name}\n" for name, text in units.items()))
    return exits.OK


def _install(
    context: CliContext, fleet: FleetCore, units: dict[str, str], words: list[str], url: str | None, user: bool = False
) -> int:
    """Try the first unit, which is the service, and install all. `words` are the installing command and its options."""
    from .._base.store import ensure_state_dir
    from .service.setup import prepare_service

    if not _is_booted():
        raise GridtuiError("cannot install a unit: systemd is not running", hint="use cron: gridtui cron --install")
    for name in units:
        _require_own(name, user)
    argv = invocation.build_argv(context, fleet)
    name, text = next(iter(units.items()))
    for word in [*argv, str(ensure_state_dir())] if _FILE_SANDBOX in text else ():
        if os.path.isabs(word) and os.path.realpath(word).startswith(("/tmp/", "/var/tmp/")):  # noqa: S108
            raise UsageError(f"cannot use {word}: the unit has its own temporary directories", hint="move it")
    if user:
        hint = "log in directly, not with su; or use cron: gridtui cron --install"
        _run(["systemctl", "--user", "daemon-reload"], hint=hint, user=True)
    else:
        _require_root("print the unit, and ask an administrator to install it; or use cron: gridtui cron --install")
    for path in _find_known_hosts(fleet):
        with contextlib.suppress(OSError):  # only an existing file can be made writable
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.close(os.open(path, os.O_CREAT | os.O_RDONLY, 0o600))

    def start(args: list[str]) -> str:
        return _run_copy(name, text, _describe_process(context, fleet, args, {})[0], user)

    service = Service(name, invocation.build_install_command(argv, *words), start, "--jobs" in words)
    status = prepare_service(fleet, service, url)
    _write_and_start(units, user)
    return status


def _run_copy(name: str, text: str, command: str, user: bool) -> str:
    """Run another `ExecStart=` line in a copy of a service, with its sandbox and overrides. Return why that failed, or ''."""
    folder = _get_folder(user)
    systemctl = _systemctl(user)
    path = folder / f"gridtui-trial-{os.getpid()}.service"
    files = sorted(map(str, (folder / f"{name}.d").glob("*.conf")))
    overrides = [_run(["cat", file], user=user) for file in files]
    once = (
        "[Unit]\nCollectMode=inactive-or-failed\n[Service]\nType=oneshot\nRestart=no\nWatchdogSec=0\n"
        f"SuccessExitStatus=\nTimeoutStartSec={MAX_RUNTIME}\nExecStart=\n{command}\n"
    )
    try:
        _write(path, "\n".join([text, *overrides, once]), user, 0o600)  # an override may hold a secret
        _run([*systemctl, "daemon-reload"], user=user)
        _run([*systemctl, "start", path.name], hint=f"see `journalctl {'--user ' * user}-u {path.name}`", user=user)
    except GridtuiError as error:
        return str(error)
    finally:
        _run(["rm", "-f", "--", str(path)], user=user)
    return ""


def _write(path: Path, text: str, user: bool, mode: int = 0o644) -> None:
    from .._base.store import files

    if user:
        path.parent.mkdir(parents=True, exist_ok=True)
        files.write(path, text, mode)
    else:
        _run(["install", "-m", f"{mode:o}", "/dev/stdin", str(path)], text)


def _write_and_start(units: dict[str, str], user: bool = False) -> None:
    """Write the units, then enable and start the last one."""
    for name, text in units.items():
        path = _get_folder(user) / name
        _write(path, text, user)
        output.note(f"wrote {path}")
    *_, last = units
    log = f"{'sudo ' if os.geteuid() and not user else ''}journalctl {'--user ' * user}-u {next(iter(units))}"
    hint = f"fix: systemctl --user daemon-reload && systemctl --user enable --now {last}" if user else f"see `{log}`"
    for args in (["daemon-reload"], ["enable", last], ["restart", last]):
        _run([*_systemctl(user), *args], hint=hint, user=user)
    output.note(f"started {last} for the user {_name_user()}; log: {log}")
    if user and not _lingers():
        output.note("the unit stops when you log out; `loginctl enable-linger` keeps it running")


def _lingers() -> bool:
    return Path("/var/lib/systemd/linger", _name_user()).exists()


def _remove(names: Sequence[str], user: bool = False) -> int:
    folder = _get_folder(user)
    systemctl = _systemctl(user)
    installed = [name for name in names if os.path.lexists(folder / name)]
    if not installed:
        output.note(f"{names[0]} is not installed")
        return exits.OK
    for name in installed:
        _require_own(name, user)
    if not user:
        _require_root(f"ask an administrator to disable and delete {folder / installed[0]}")
    try:
        _run([*systemctl, "disable", "--now", *installed], hint="it may still be running", user=user)
    finally:
        for name in installed if user else ():  # also if the user's systemd cannot be reached
            (folder / name).unlink()
    if not user:
        _run(["rm", "--", *(str(folder / name) for name in installed)])
    _run([*systemctl, "daemon-reload"], user=user)
    for name in installed:
        if _query(*systemctl, "is-failed", name) == "failed":
            _run([*systemctl, "reset-failed", name], user=user)
        output.note(f"removed {folder / name}")
    return exits.OK


def _is_booted() -> bool:
    """As in sd_booted(3)."""
    return os.path.isdir("/run/systemd/system")


def _require_own(name: str, user: bool = False) -> None:
    """Raise if a unit of this name exists, in any of systemd's directories, and gridtui did not write it."""
    path = own = _get_folder(user) / name
    if not os.path.lexists(path):
        other = _query(*_systemctl(user), "show", "--property=FragmentPath", "--value", name)
        if not os.path.exists(other):
            return
        path = Path(other)
    with contextlib.suppress(OSError):
        if path == own and not path.is_symlink() and path.read_bytes().startswith(_OWN_MARKS):
            return
    raise GridtuiError(f"cannot change {path}: gridtui did not write it", hint="move it away first")


def _require_root(hint: str) -> None:
    try:
        _run(["true"])
    except GridtuiError as error:
        raise GridtuiError(f"a system unit needs root: {error.message}", hint=hint) from None


def _run(argv: list[str], text: str = "", hint: str = "", user: bool = False) -> str:
    """Run a command as root, through sudo if needed, or as the `user`. No time limit: sudo may prompt, and systemctl has its own."""
    if os.geteuid() and not user:
        argv = ["sudo", *([] if sys.stdin.isatty() else ["-n"]), *argv]
    try:
        done = subprocess.run(argv, input=os.fsencode(text), capture_output=True, check=False)
    except OSError as error:
        raise GridtuiError(f"cannot run {argv[0]}: {error.strerror}", hint=hint) from None
    if done.returncode:
        reason = done.stderr.decode("utf-8", "replace").strip().partition("\n")[0].rstrip(".")
        raise GridtuiError(f"`{shlex.join(argv)}` failed: {clean(reason, 300)}", hint=hint)
    return os.fsdecode(done.stdout)


def _query(*argv: str) -> str:
    """Return a command's output, or '' if it cannot run."""
    try:
        done = subprocess.run(argv, capture_output=True, check=False, timeout=30, env={**os.environ, "LC_ALL": "C"})
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return os.fsdecode(done.stdout).strip()


def list_installed() -> list[tuple[str, bool]]:
    """Return the services of the monitor and the timer that exist, each with whether it is a user unit."""
    units = (_name_unit("watch", "service"), False), (_USER_WATCH, True), (_name_unit("check", "service"), False)
    return [(name, user) for name, user in units if os.path.lexists(_get_folder(user) / name)]


def _read_service(name: str, user: bool) -> InstalledCommand:
    """Return the command, variables and directory of an installed service. Overrides from `systemctl edit` count."""
    argv = []
    variables = dict[str, str]()
    directory = "/"
    text = _query(*_systemctl(user), "cat", name)
    if not text:  # after su, the user's systemd cannot be asked
        with contextlib.suppress(OSError):
            text = os.fsdecode((_get_folder(user) / name).read_bytes())
    for line in text.replace("%%", "%").splitlines():
        key, _, value = line.partition("=")
        with contextlib.suppress(ValueError):
            if key == "ExecStart":
                program, *args = shlex.split(value)
                argv = [program, *(word.replace("$$", "$") for word in args)]
            elif key == "Environment":
                variables |= dict(word.split("=", 1) for word in shlex.split(value))
            elif key == "WorkingDirectory":
                directory = value
    return InstalledCommand(argv, variables, directory)


def diagnose_units() -> list[tuple[bool, str, str, Service]]:
    """Return (ok, text, fix, service) for each of the user's services. A trial of these has no sandbox, which would need root."""
    return [_diagnose_service(name, user) for name, user in list_installed() if _is_booted()]


def _diagnose_service(name: str, user: bool) -> tuple[bool, str, str, Service]:
    argv, variables, directory = _read_service(name, user)
    program = list(takewhile(lambda word: word not in ("check", "watch"), argv))
    unit = name
    words = list(argv[len(program) :]) or ["watch"]
    if name == _name_unit("check", "service"):
        unit = _name_unit("check", "timer")
        words = _describe_timer(_query("systemctl", "cat", unit))
    install = invocation.build_install_command(program, *words)
    service = Service(
        name, install, lambda args: start_process(program + args, variables, directory), "--jobs" in words
    )
    return *_diagnose_unit(unit, name, argv, install, user), service


def _diagnose_unit(unit: str, service: str, argv: Sequence[str], reinstall: str, user: bool) -> tuple[bool, str, str]:
    sudo = "sudo " if os.geteuid() and not user else ""
    systemctl = f"{sudo}systemctl{' --user' * user}"
    log = f"{sudo}journalctl{' --user' * user} -e -u {service}"
    fault = invocation.diagnose(argv, "systemd")
    if fault:
        return False, f"{service}: {fault}", reinstall
    enabled, active = (_query(*_systemctl(user), question, unit) for question in ("is-enabled", "is-active"))
    if enabled != "enabled" or active == "inactive":
        return False, f"{unit} is {enabled or 'missing'} and {active}", f"{systemctl} enable --now {unit}"
    if active not in ("active", "reloading"):
        return False, f"{unit} is not running: {active}", log
    if _query(*_systemctl(user), "is-failed", service) == "failed":
        return False, f"the last run of {service} failed", log
    if user and not _lingers():
        return False, f"{unit} stops when you log out", "loginctl enable-linger"
    if user or "--jobs" in argv:
        return True, f"{unit} is active and calls this gridtui; no sandbox protects your files", ""
    match = re.search(r"Overall exposure level for \S+ ([\d.]+)", _query("systemd-analyze", "security", service))
    if match and float(match[1]) >= MAX_EXPOSURE:
        text = f"{service} has exposure {match[1]}, which should be below {MAX_EXPOSURE:g}"
        return False, text, f"{systemctl} revert {service} && {reinstall}"
    return True, f"{unit} is active and calls this gridtui; exposure {match[1] if match else 'not measured'}", ""
