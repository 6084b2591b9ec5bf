"""Parse and validate the `gridtui_*` variables, which docs/reference/inventory.md describes.

Each `_parse_*` and `_check_*` function takes a value as the inventory has it, and raises VariableError if it is
invalid. None means that the variable is not set. The argument `name` is the variable's name, for messages.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import urlsplit

from ..errors import UsageError
from ..model import CheckTarget, CustomCheck, amounts, clean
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
    "gridtui_watcher",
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
"""`8` or `0.5`."""
_MAX_SLOTS = 100_000
_MAX_CHECK_SECONDS = 7 * 86400
_CHECK_SETTINGS = {
    "command": ("interval", "timeout", "sudo"),
    "url": ("contains", "status", "ca", "interval", "timeout"),
    "port": ("interval", "timeout"),
}
"""The settings of each kind of check."""
_TARGET_TIMEOUT = 10.0
"""The default seconds for a URL or port check."""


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
    watcher: str | None = None


class VariableError(ValueError):
    """A `gridtui_*` variable has an invalid value or name."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


def read(
    variables: Mapping[str, Any], fail: Callable[[str, str, str], None], warn: Callable[[str, str], None]
) -> GridtuiVars:
    """Parse the `gridtui_*` variables among a host's variables.

    Problems are reported to `fail(variable, message, hint)` and `warn(variable, message)`.
    """
    parsed = GridtuiVars()
    single_labels: dict[str, str] = {}
    for name, value in variables.items():
        if not name.startswith("gridtui_"):
            continue
        try:
            if isinstance(value, VaultValue):
                raise VariableError(
                    f"{name} is encrypted by ansible-vault", "gridtui cannot read it: write it in plain text"
                )
            if name.startswith(LABEL):
                label = name.removeprefix(LABEL)
                single_labels[label] = _parse_label(label, value)
            elif name in NAMES:
                _read_variable(parsed, name, value)
            elif name not in PLAYBOOK_VARS:
                _report_unknown(name, warn)
        except VariableError as error:
            fail(name, str(error), error.hint)

    # A single label overrides the one in `gridtui_labels`. With an empty value, it removes that label.
    labels = {**parsed.labels, **single_labels}
    parsed.labels = {name: value for name, value in labels.items() if value}
    return parsed


def _read_variable(parsed: GridtuiVars, name: str, value: Any) -> None:
    """Parse one of `NAMES` into its field of `parsed`. Those that have no field are only checked."""
    match name:
        case "gridtui_labels":
            parsed.labels = _parse_labels(value)
        case "gridtui_thresholds":
            parsed.thresholds = _parse_thresholds(value)
        case "gridtui_interval":
            parsed.interval = _parse_interval(name, value)
        case "gridtui_slow_interval":
            parsed.slow_interval = _parse_interval(name, value)
        case "gridtui_ping_interval":
            parsed.ping_interval = _parse_interval(name, value)
        case "gridtui_parent":
            parsed.parent = _parse_node_name(name, value)
        case "gridtui_watcher":
            parsed.watcher = _parse_node_name(name, value)
        case "gridtui_maintenance":
            parsed.maintenance = _parse_bool(name, value)
        case "gridtui_ping_only":
            parsed.ping_only = _parse_bool(name, value)
        case "gridtui_checks":
            parsed.checks = _parse_checks(value)
        case "gridtui_job_user":
            parsed.job_user = _parse_user(name, value)
        case "gridtui_bwlimit":
            parsed.bwlimit = _parse_bwlimit(name, value)
        case "gridtui_power":
            parsed.auto_power = _parse_power(value)
        case "gridtui_wake_command":
            parsed.wake_command = _parse_command(name, value)
        case "gridtui_sleep_command":
            parsed.sleep_command = _parse_command(name, value)
        case "gridtui_posture_accept":
            _check_finding_ids(name, value)
        case "gridtui_slots":
            _check_slots(name, value)
        case "gridtui_engine":
            _check_engine(name, value)


def is_reserved(label: str) -> bool:
    """Whether a label may not have this name, because selections use it for a metric or a fact.

    The metrics in `YIELD_TO_LABELS` are exceptions, because earlier releases allowed labels with their names.
    """
    if label in FACTS:
        return True
    return label in METRICS and label not in YIELD_TO_LABELS


def _parse_labels(value: Any) -> dict[str, str]:
    if value is None:
        return {}
    if not isinstance(value, Mapping):
        raise VariableError("gridtui_labels must be a mapping", "write `gridtui_labels: {site: berlin}`")

    labels: dict[str, str] = {}
    for label, item in value.items():
        text = _parse_label(label, item)  # checks the name even if there is no value
        if item is not None:
            labels[label] = text
    return labels


def _parse_label(label: Any, value: Any) -> str:
    """Check a label's name, and return its value as text. None becomes ''."""
    shown = clean(str(label), 40)
    if not isinstance(label, str) or not _LABEL_NAME.fullmatch(label):
        raise VariableError(f"label name `{shown}` must begin with a letter and contain only letters, digits and . _ -")
    if is_reserved(label):
        raise VariableError(f"label name `{shown}` is reserved for selections", "choose another name")

    if value is None:
        return ""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping | list | VaultValue):
        raise VariableError(f"label {shown} must be text or a number")
    return clean(str(value), 200)


def _parse_thresholds(value: Any) -> Mapping[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, Mapping) or not all(isinstance(name, str) for name in value):
        raise VariableError(
            "gridtui_thresholds must be a mapping of rules", "write `gridtui_thresholds: {disk: {warn: 80, crit: 90}}`"
        )
    return value


def _parse_checks(value: Any) -> tuple[CustomCheck, ...]:
    """Parse `gridtui_checks`. An entry whose value is None is left out."""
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
    """Parse the entry `name` of `gridtui_checks`. It is a command, or a mapping of settings."""
    where = f"gridtui_checks.{clean(name, 64)}"
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
        raise VariableError(f"invalid name {where}", "use up to 64 letters, digits, _ and -")

    fields = item if isinstance(item, Mapping) else {"command": item}
    kind = _find_check_kind(where, fields)
    interval = _parse_check_seconds(f"{where}.interval", fields.get("interval"))
    timeout = _parse_check_seconds(f"{where}.timeout", fields.get("timeout"))
    if kind != "command":
        target = _parse_url_target(where, fields) if kind == "url" else _parse_port_target(where, fields["port"])
        return CustomCheck(name, "", interval, timeout or _TARGET_TIMEOUT, target=target)

    command = fields["command"]
    if not isinstance(command, str) or not command.strip() or "\0" in command:
        raise VariableError(f"{where} needs a command", "write it as text, in quotes")
    sudo = _parse_bool(f"{where}.sudo", fields.get("sudo"))

    check = CustomCheck(name, command, interval, sudo=sudo)
    return replace(check, timeout=timeout) if timeout else check  # without one, the class's default applies


def _find_check_kind(where: str, fields: Mapping[Any, Any]) -> str:
    """Return `command`, `url` or `port`. Raises VariableError unless all fields belong to that kind of check."""
    kinds = [kind for kind in _CHECK_SETTINGS if kind in fields]
    if not kinds:
        raise VariableError(f"{where} needs a command, a url or a port", "write, for example, `{port: 5432}`")
    if len(kinds) > 1:
        hint = "write the port into the URL" if kinds == ["url", "port"] else "make a check of each"
        raise VariableError(f"{where} has both {kinds[0]} and {kinds[1]}", hint)

    kind = kinds[0]
    known = (kind, *_CHECK_SETTINGS[kind])
    unknown = [setting for setting in fields if setting not in known]
    if kind == "url" and any(fields[setting] is None for setting in unknown):
        # Within `{…}`, YAML ends a value at a comma. The rest becomes a key, and may be part of a password.
        raise VariableError(f"{where} has a setting without a value", "put a URL or text with a comma in quotes")
    if unknown:
        shown = clean(str(unknown[0]), 40)
        raise VariableError(f"unknown setting {where}.{shown}", f"a {kind} check has {', '.join(known)}")
    return kind


def _parse_port_target(where: str, port: Any) -> CheckTarget:
    if not _is_integer_between(port, 1, 65535):
        raise VariableError(f"invalid {where}.port", "use a number from 1 to 65535; the host is always the node")
    return CheckTarget(port=int(port))


def _parse_url_target(where: str, fields: Mapping[Any, Any]) -> CheckTarget:
    url = fields["url"]
    _check_url(f"{where}.url", url)
    contains = _parse_check_text(f"{where}.contains", fields.get("contains"))
    statuses = _parse_statuses(f"{where}.status", fields.get("status"))
    ca = _parse_check_text(f"{where}.ca", fields.get("ca"))
    return CheckTarget(url=url.strip(), contains=contains, statuses=statuses, ca=ca)


def _check_url(name: str, url: Any) -> None:
    """Check an HTTP or HTTPS URL. The messages never quote it, because it may have a password."""
    if not isinstance(url, str) or not url.strip().lower().startswith(("http://", "https://")):
        raise VariableError(f"invalid {name}", "begin it with http:// or https://")
    if not re.fullmatch(r"\S+", url.strip()) or not url.strip().isprintable():
        raise VariableError(f"invalid {name}: it has a space or a control character", "write a space as %20")
    try:
        parts = urlsplit(url.strip())
        has_valid_address = bool((parts.hostname or "").encode("idna")) and parts.port != 0
    except ValueError:
        has_valid_address = False
    if not has_valid_address:
        hint = "write an IPv6 address in [ ], and / ? # in a password as %2F %3F %23"
        raise VariableError(f"invalid host or port in {name}", hint)
    # With a `/` in the password, a part of that would count as the host, and be shown and looked up.
    may_have_login = ":" in parts.netloc.rpartition("]")[2] or "@" in parts.netloc
    if may_have_login and re.search(r"[^/]@", f"{parts.path}#{parts.fragment}"):
        hint = "write / and # in a password as %2F and %23, or @ in the path as %40"
        raise VariableError(f"invalid {name}: it has an @ after the host", hint)


def _parse_check_text(name: str, value: Any) -> str:
    if value is None:
        return ""
    # YAML reads `yes` as True and `1.10` as 1.1, so only a text is certain to be what the user wrote.
    if not isinstance(value, str) or not value or "\0" in value:
        raise VariableError(f"invalid {name}", "write a text that is not empty, in quotes")
    return value


def _parse_statuses(name: str, value: Any) -> tuple[int, ...]:
    if value is None:
        return ()
    statuses = value if isinstance(value, list) else [value]
    if not statuses or not all(_is_integer_between(status, 200, 599) for status in statuses):
        raise VariableError(f"invalid {name}", "use an HTTP status from 200 to 599, or a list such as [200, 401]")
    return tuple(int(status) for status in statuses)


def _is_integer_between(value: Any, least: int, most: int) -> bool:
    """Whether this is such a number. It may be text, as the result of a template is."""
    text = str(value).strip()
    return bool(re.fullmatch(r"[0-9]{1,9}", text)) and least <= int(text) <= most


def _parse_check_seconds(name: str, value: Any) -> float | None:
    if value is None:
        return None
    return _parse_with(name, lambda text: amounts.parse_duration(text, least=1, most=_MAX_CHECK_SECONDS), str(value))


def _parse_bwlimit(name: str, value: Any) -> int | None:
    """Return bytes per second, or None for no limit. As in rsync, a number without a unit is in KiB."""
    if value in (None, "", 0, "0"):
        return None
    return _parse_with(name, lambda text: amounts.parse_rate(text, bare=1024, least=1024), str(value))


def _parse_power(value: Any) -> bool:
    """Return True for `auto`, and False for `manual`, which is the default."""
    word = str(value or "manual").strip().lower()
    if word not in ("auto", "manual"):
        raise VariableError(f"gridtui_power is {quote_value(value)}; it must be auto or manual")
    return word == "auto"


def _parse_command(name: str, value: Any) -> str:
    if value is not None and (not isinstance(value, str) or "\0" in value):
        raise VariableError(f"{name} must be a shell command", "write it as text, in quotes")
    return (value or "").strip()


def _parse_interval(name: str, value: Any) -> float | None:
    if value is None:
        return None
    # str() lets the error show a mapping or list as an invalid duration.
    return _parse_with(
        name, lambda text: amounts.parse_duration(text, least=MIN_INTERVAL, most=MAX_INTERVAL), str(value)
    )


def _parse_node_name(name: str, value: Any) -> str | None:
    if value is None or value == "":
        return None
    if not isinstance(value, str):
        raise VariableError(f"{name} is {quote_value(value)}; it must be the name of a node")
    return value


def _parse_user(name: str, value: Any) -> str | None:
    if value is None or value == "":
        return None
    if not isinstance(value, str) or not re.fullmatch(r"\w[\w.@+\\-]*( \w[\w.@+\\-]*)*", value):
        raise VariableError(f"{name} is {quote_value(value)}; it must be a user name", f"write `{name}: grid`")
    return value


def _parse_bool(name: str, value: Any) -> bool:
    if value is None or str(value).strip() == "":
        return False
    return _parse_with(name, amounts.parse_bool, str(value))


def _parse_with[Value](name: str, read: Callable[[str], Value], text: str) -> Value:
    """Parse `text` with a function from `amounts`, and turn its UsageError into a VariableError."""
    try:
        return read(text)
    except UsageError as error:
        raise VariableError(f"{name}: {error.message}", error.hint) from None


def _check_finding_ids(name: str, value: Any) -> None:
    """Check that the value is text or a list of texts. Only the posture report knows which ids are valid."""
    if value is None or isinstance(value, str):
        return
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise VariableError(
            f"{name} must be a list of findings", "write `gridtui_posture_accept: [ssh-x11, ids-missing]`"
        )


def _check_engine(name: str, value: Any) -> None:
    if value in (None, ""):
        return
    # Any word is accepted that has the form of a label's name.
    if not isinstance(value, str) or not _LABEL_NAME.fullmatch(value):
        raise VariableError(f"{name} must be the name of a job engine", "write ssh, slurm, htcondor or kubernetes")


def _check_slots(name: str, value: Any) -> None:
    """Check the number of CPUs for jobs, which job placement reads."""
    if value is None:
        return
    # The value may be a number or, as in INI files, text. One pattern checks both, and rejects `True` or `[8]`.
    text = value if isinstance(value, str) else repr(value)
    if not _SLOTS.fullmatch(text.strip()) or float(text) > _MAX_SLOTS:
        raise VariableError(f"{name} is {quote_value(value)}; it must be a number of CPUs, 0 or more", "try 8 or 0.5")


def _report_unknown(name: str, warn: Callable[[str, str], None]) -> None:
    """Raise VariableError if an unknown name looks like a typo, and otherwise warn.

    A name that is not like any of ours may belong to a newer gridtui or to a playbook.
    """
    near = difflib.get_close_matches(name.lower(), (*NAMES, *PLAYBOOK_VARS), n=1, cutoff=0.8)
    if near:
        raise VariableError(f"unknown variable {clean(name, 80)}", f"did you mean {near[0]}?")
    warn(name, f"unknown variable {clean(name, 80)} is ignored")


def quote_value(value: Any) -> str:
    """Format a value for a message: sanitised, shortened and in backticks."""
    return f"`{clean(str(value), 60)}`"
