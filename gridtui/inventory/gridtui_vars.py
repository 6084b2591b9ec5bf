"""Parse and validate the `gridtui_*` variables, which docs/reference/inventory.md describes."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from ..errors import UsageError
from ..model import CustomCheck, amounts, clean
from ..model.metrics import METRICS, YIELD_TO_LABELS
from ..settings import MAX_INTERVAL, MIN_INTERVAL
from .documents import VaultValue

NAMES = (
    "gridtui_labels",
    "gridtui_thresholds",
    "gridtui_interval",
    "gridtui_slow_interval",
    "gridtui_ping_interval",
    "gridtui_parent",
    "gridtui_maintenance",
    "gridtui_posture_accept",
    "gridtui_slots",
    "gridtui_job_user",
    "gridtui_engine",
    "gridtui_checks",
    "gridtui_ping_only",
    "gridtui_bwlimit",
    "gridtui_power",
    "gridtui_wake_command",
    "gridtui_sleep_command",
)
PLAYBOOK_VARS = (
    "gridtui_profile",
    "gridtui_grid_user",
    "gridtui_controllers",
    "gridtui_remove_packages",
    "gridtui_confirm",
    "gridtui_window",
    "gridtui_serial",
    "gridtui_hosts",
    "gridtui_undo",
    "gridtui_run",
    "gridtui_users",
)
"""Read by provisioning (the first two) and by the playbooks; not validated here."""
LABEL = "gridtui_label_"
"""`gridtui_label_site: berlin` sets one label, which is inherited independently of the others."""

FACTS = ("name", "state", "layer", "os", "os.version", "kernel", "arch", "virt", "cpus", "cores", "has", "gpu.name")
"""Selection fields other than metrics. Labels cannot use these names."""

ATTESTED = "attested"
"""A selection field too, unless the inventory has a node or label of that name."""

MAX_CHECKS = 100
"""Per node."""

_LABEL_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*")
_SLOTS = re.compile(r"[0-9]{1,6}(?:\.[0-9]{1,6})?", re.ASCII)

Value = TypeVar("Value")


@dataclass(slots=True)
class GridtuiVars:
    """The parsed variables, with the types of `model.Node`."""

    labels: dict[str, str] = field(default_factory=dict)
    thresholds: Mapping[str, Any] = field(default_factory=dict)
    interval: float | None = None
    slow_interval: float | None = None
    ping_interval: float | None = None
    parent: str | None = None
    maintenance: bool = False
    job_user: str | None = None
    checks: tuple[CustomCheck, ...] = ()
    ping_only: bool = False
    bwlimit: int | None = None
    auto_power: bool = False
    wake_command: str = ""
    sleep_command: str = ""


class VariableError(ValueError):
    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


def read(
    variables: Mapping[str, Any], fail: Callable[[str, str, str], None], warn: Callable[[str, str], None]
) -> GridtuiVars:
    """Parse the `gridtui_*` variables. Reports problems to `fail(variable, message, hint)` and `warn(variable, message)`."""
    own = GridtuiVars()
    singles: dict[str, str] = {}
    for name, value in variables.items():
        if not name.startswith("gridtui_"):
            continue
        try:
            if isinstance(value, VaultValue):
                raise VariableError(
                    f"{name} is encrypted by ansible-vault", "gridtui cannot read it: write it in plain text"
                )
            if name == "gridtui_labels":
                own.labels = _parse_labels(value)
            elif name.startswith(LABEL):
                singles.update(_parse_labels({name[len(LABEL) :]: value}))
                if value is None:
                    singles[name[len(LABEL) :]] = ""
            elif name == "gridtui_thresholds":
                own.thresholds = _parse_thresholds(value)
            elif name in ("gridtui_interval", "gridtui_slow_interval", "gridtui_ping_interval"):
                setattr(own, name.removeprefix("gridtui_"), _parse_seconds(name, value))
            elif name == "gridtui_parent":
                own.parent = _parse_parent(value)
            elif name in ("gridtui_maintenance", "gridtui_ping_only"):
                setattr(own, name.removeprefix("gridtui_"), _parse_bool(name, value))
            elif name == "gridtui_checks":
                own.checks = _parse_checks(value)
            elif name == "gridtui_posture_accept":
                _check_ids(name, value)
            elif name == "gridtui_slots":
                _check_slots(name, value)
            elif name == "gridtui_job_user":
                own.job_user = _parse_user(name, value)
            elif name == "gridtui_engine":
                _check_engine(name, value)
            elif name == "gridtui_bwlimit":
                own.bwlimit = None if value in (None, "", 0, "0") else _parse_with(name, _read_rate, str(value))
            elif name == "gridtui_power":
                own.auto_power = _parse_power(value)
            elif name in ("gridtui_wake_command", "gridtui_sleep_command"):
                setattr(own, name.removeprefix("gridtui_"), _parse_command(name, value))
            elif name not in PLAYBOOK_VARS:
                _report_unknown(name, warn)
        except VariableError as error:
            fail(name, str(error), error.hint)
    own.labels = {name: value for name, value in {**own.labels, **singles}.items() if value}
    return own


def is_reserved(label: str) -> bool:
    return (label in METRICS and label not in YIELD_TO_LABELS) or label in FACTS


def _parse_labels(value: Any) -> dict[str, str]:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise VariableError("gridtui_labels must be a mapping", "write `gridtui_labels: {site: berlin}`")
    labels: dict[str, str] = {}
    for name, item in value.items():
        shown = clean(str(name), 40)
        if not isinstance(name, str) or not _LABEL_NAME.fullmatch(name):
            raise VariableError(
                f"label name `{shown}` must begin with a letter and contain only letters, digits and . _ -"
            )
        if is_reserved(name):
            raise VariableError(f"label name `{shown}` is reserved for selections", "choose another name")
        if isinstance(item, bool):
            labels[name] = "true" if item else "false"
        elif isinstance(item, Mapping | list | VaultValue):
            raise VariableError(f"label {shown} must be text or a number")
        elif item is not None:
            labels[name] = clean(str(item), 200)
    return labels


def _parse_thresholds(value: Any) -> Mapping[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, Mapping) or not all(isinstance(name, str) for name in value):
        raise VariableError(
            "gridtui_thresholds must be a mapping of rules", "write `gridtui_thresholds: {disk: {warn: 80, crit: 90}}`"
        )
    return value


def _parse_checks(value: Any) -> tuple[CustomCheck, ...]:
    if value is None:
        return ()
    if not isinstance(value, Mapping):
        raise VariableError(
            "gridtui_checks must be a mapping", 'write `gridtui_checks: {web: "check_http -H localhost"}`'
        )
    if len(value) > MAX_CHECKS:
        raise VariableError(f"gridtui_checks has {len(value)} entries", f"the maximum is {MAX_CHECKS}")
    return tuple(_parse_check(str(name), item) for name, item in value.items() if item is not None)


def _parse_check(name: str, item: Any) -> CustomCheck:
    where = f"gridtui_checks.{clean(name, 64)}"
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
        raise VariableError(f"invalid name {where}", "use up to 64 letters, digits, _ and -")
    fields = item if isinstance(item, Mapping) else {"command": item}
    unknown = fields.keys() - {"command", "interval", "timeout", "sudo"}
    if unknown:
        raise VariableError(
            f"unknown setting {where}.{clean(str(unknown.pop()), 40)}", "use command, interval, timeout, sudo"
        )
    command = fields.get("command")
    if not isinstance(command, str) or not command.strip() or "\0" in command:
        raise VariableError(f"{where} needs a command", "write it as text, in quotes")
    interval, timeout = (
        None if fields.get(key) is None else _parse_with(f"{where}.{key}", _read_check_time, str(fields[key]))
        for key in ("interval", "timeout")
    )
    check = CustomCheck(name, command, interval, sudo=_parse_bool(f"{where}.sudo", fields.get("sudo")))
    return replace(check, timeout=timeout or check.timeout)


def _read_check_time(text: str) -> float:
    return amounts.parse_duration(text, least=1, most=7 * 86400)


def _read_rate(text: str) -> int:
    return amounts.parse_rate(text, bare=1024, least=1024)


def _parse_power(value: Any) -> bool:
    word = str(value or "manual").strip().lower()
    if word not in ("auto", "manual"):
        raise VariableError(f"gridtui_power is {quote_value(value)}; it must be auto or manual")
    return word == "auto"


def _parse_command(name: str, value: Any) -> str:
    if value is not None and (not isinstance(value, str) or "\0" in value):
        raise VariableError(f"{name} must be a shell command", "write it as text, in quotes")
    return (value or "").strip()


def _parse_seconds(name: str, value: Any) -> float | None:
    if value is None:
        return None
    # str() lets the error show a mapping or list as an invalid duration.
    return _parse_with(
        name, lambda text: amounts.parse_duration(text, least=MIN_INTERVAL, most=MAX_INTERVAL), str(value)
    )


def _parse_parent(value: Any) -> str | None:
    if value is None or value == "":
        return None
    if not isinstance(value, str):
        raise VariableError(f"gridtui_parent is {quote_value(value)}; it must be the name of a node")
    return value


def _parse_user(name: str, value: Any) -> str | None:
    if value is None or value == "":
        return None
    if not isinstance(value, str) or not re.fullmatch(r"\w[\w.@+\\-]*", value):
        raise VariableError(f"{name} is {quote_value(value)}; it must be a user name", f"write `{name}: grid`")
    return value


def _parse_bool(name: str, value: Any) -> bool:
    if value is None or str(value).strip() == "":
        return False
    return _parse_with(name, amounts.parse_bool, str(value))


def _parse_with(name: str, read: Callable[[str], Value], text: str) -> Value:
    try:
        return read(text)
    except UsageError as error:
        raise VariableError(f"{name}: {error.message}", error.hint) from None


def _check_ids(name: str, value: Any) -> None:
    # Only the type is checked here; the posture report knows the valid ids.
    words = value.replace(",", " ").split() if isinstance(value, str) else value
    if value is not None and not (isinstance(words, list) and all(isinstance(word, str) for word in words)):
        raise VariableError(
            f"{name} must be a list of findings", "write `gridtui_posture_accept: [ssh-x11, ids-missing]`"
        )


def _check_engine(name: str, value: Any) -> None:
    if value not in (None, "") and not (isinstance(value, str) and _LABEL_NAME.fullmatch(value)):
        raise VariableError(f"{name} must be the name of a job engine", "write ssh, slurm, htcondor or kubernetes")


def _check_slots(name: str, value: Any) -> None:
    # Job placement reads the value. INI files provide it as text.
    text = value if isinstance(value, str) else repr(value)
    if value is not None and (isinstance(value, bool) or not _SLOTS.fullmatch(text.strip()) or float(text) > 100_000):
        raise VariableError(f"{name} is {quote_value(value)}; it must be a number of CPUs, 0 or more", "try 8 or 0.5")


def _report_unknown(name: str, warn: Callable[[str, str], None]) -> None:
    # A near match is a typo. Any other name may belong to a newer gridtui or to a playbook.
    near = difflib.get_close_matches(name.lower(), (*NAMES, *PLAYBOOK_VARS), 1, 0.8)
    if near:
        raise VariableError(f"unknown variable {clean(name, 80)}", f"did you mean {near[0]}?")
    warn(name, f"unknown variable {clean(name, 80)} is ignored")


def quote_value(value: Any) -> str:
    return f"`{clean(str(value), 60)}`"
