"""Simulated programs for units, the journal, containers and packages. Some of them change the machine."""

from __future__ import annotations

import time

from .. import chores
from ..journal import read_journal
from ..logs import PRIORITIES
from ..services import SimUnit, describe_containers, get_units
from .call import Call, NotSimulatedError, Program, ProgramError, format_table

_CHANGING_VERBS = ("start", "stop", "restart", "reload", "enable", "disable", "reset-failed")
_EXIT_NOT_ACTIVE = 3
_EXIT_NO_SUCH_UNIT = 4
_STATUS_LINES = 10
_DEFAULT_JOURNAL_LINES = "1000"
_ENGINES = {"gpu": "docker", "render": "podman"}
"""The container engine of each role that has one."""


def run_systemctl(call: Call) -> str:
    options, operands = call.parse("al", "all failed no-pager plain state= type=")
    verb, *names = operands or ["list-units"]
    units = get_units(call.machine)
    if verb == "list-units":
        state = "failed" if "--failed" in options else options.get("--state")
        return _list_units({name: unit for name, unit in units.items() if state in (None, unit.state, unit.detail)})
    if verb == "daemon-reload":
        return ""
    if verb == "reset-failed" and not names:
        names = list(units)
    if not names or verb not in (*_CHANGING_VERBS, "status", "is-active", "is-enabled"):
        raise NotSimulatedError

    output = ""
    is_any_inactive = False
    for given_name in names:
        name = given_name if given_name in units else given_name.removesuffix(".service") + ".service"
        if name not in units:
            raise ProgramError(f"Unit {name} could not be found.", _EXIT_NO_SUCH_UNIT, output)
        output += _apply_verb(call, verb, name, units[name])
        is_any_inactive |= units[name].state != "active"
    if is_any_inactive and verb in ("status", "is-active"):
        raise ProgramError(status=_EXIT_NOT_ACTIVE, output=output)
    return output


def _list_units(units: dict[str, SimUnit]) -> str:
    rows = [("UNIT", "LOAD", "ACTIVE", "SUB", "DESCRIPTION")]
    rows += [(name, "loaded", unit.state, unit.detail, unit.description) for name, unit in sorted(units.items())]
    return f"{format_table(rows)}\n{len(units)} loaded units listed.\n"


def _apply_verb(call: Call, verb: str, name: str, unit: SimUnit) -> str:
    """Imitate `systemctl VERB NAME`, and return its output."""
    if verb == "is-active":
        return f"{unit.state}\n"
    if verb == "is-enabled":
        return f"{unit.boot}\n"
    if verb == "status":
        since = time.strftime("%a %F %T UTC", time.gmtime(unit.since))
        return (
            f"● {name} - {unit.description}\n"
            f"     Loaded: loaded (/lib/systemd/system/{name}; {unit.boot})\n"
            f"     Active: {unit.state} ({unit.detail}) since {since}\n\n"
            f"{read_journal(call.machine, name, _STATUS_LINES)}"
        )

    message, _, status = unit.apply(verb, call.machine.now).rpartition("\n")
    if status != "0":
        raise ProgramError(message, int(status))
    return ""


def run_journalctl(call: Call) -> str:
    options, operands = call.parse("bexn:p:u:", "lines= no-pager priority= unit=")
    if operands:
        raise NotSimulatedError
    unit = options.get("-u") or options.get("--unit", "*")
    count = call.parse_count(options.get("-n") or options.get("--lines", _DEFAULT_JOURNAL_LINES))
    level = options.get("-p") or options.get("--priority", "debug")
    for number, name in enumerate(PRIORITIES):
        if level in (name, str(number)):
            return read_journal(call.machine, unit, count, max_priority=number)
    raise ProgramError(f"journalctl: unknown log level {level}")


def run_container_engine(call: Call) -> str:
    """Imitate `docker ps` and `podman ps`."""
    options, operands = call.parse("a", "all")
    if operands != ["ps"]:
        raise NotSimulatedError
    if _ENGINES.get(call.machine.profile.role) != call.name:
        (role,) = [role for role, engine in _ENGINES.items() if engine == call.name]
        raise ProgramError(f"{call.name}: not on this simulated node; try a node of the group {role}", status=127)
    rows = [("CONTAINER ID", "IMAGE", "STATUS", "NAMES")]
    shown = [container for container in describe_containers(call.machine) if container.pid or options]
    rows += [(container.id, container.image, container.status, container.name) for container in shown]
    return format_table(rows)


def run_apt(call: Call) -> str:
    options, operands = call.parse("qy", "upgradable yes")
    packages = chores.get_packages(call.machine)
    if operands == ["list"] and "--upgradable" in options:
        updates = {name: chores.UPDATES[name] for name in packages.pending}
        lines = [f"{name} {update.candidate} [upgradable from: {update.installed}]" for name, update in updates.items()]
        return "\n".join(["Listing...", *lines]) + "\n"
    if operands == ["update"]:
        packages.age = 0.0
        return f"Reading package lists... Done\n{len(packages.pending)} packages can be upgraded.\n"
    if operands in (["upgrade"], ["dist-upgrade"], ["full-upgrade"]):
        names = chores.list_installable(call.machine)
        chores.upgrade(call.machine, names)
        steps = "".join(f"Setting up {name} ({chores.UPDATES[name].candidate}) ...\n" for name in names)
        return f"{steps}{len(names)} upgraded, {len(packages.pending)} not upgraded.\n"
    raise NotSimulatedError


PROGRAMS: dict[str, Program] = {
    "apt": run_apt,
    "apt-get": run_apt,
    "docker": run_container_engine,
    "journalctl": run_journalctl,
    "podman": run_container_engine,
    "systemctl": run_systemctl,
}
