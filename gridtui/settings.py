"""User settings and XDG directories. The field docstrings are published in docs/REFERENCE.md.

The optional TOML file is the first of `-c`, `$GRIDTUI_CONFIG` and `config.toml` in the configuration directory. Each
dataclass below is one table of that file. Every float is a duration in seconds and may also be written as text
(`"1h30m"`). A "job engine" is what runs jobs, such as plain SSH or Slurm.
"""

from __future__ import annotations

import difflib
import math
import os
import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

from ._base.compat import install_aliases, renamed_keywords
from .errors import SettingsError, UsageError
from .model import amounts

if TYPE_CHECKING:
    from .model import Node

MIN_INTERVAL = 0.05
"""The shortest interval, in seconds. Shorter intervals would saturate the controller."""
MAX_INTERVAL = 7 * 86400.0
"""The longest interval, in seconds: a week."""
MAX_FILE_BYTES = 4 << 20
_SWITCH_ON = ("1", "true", "t", "yes", "y", "on")
_SWITCH_OFF = ("0", "false", "f", "no", "n", "off", "")
ENTRY_POINT_GROUP = "gridtui.engines"
"""Where packages register job engines."""
LARGE_FLEET = 1000
"""Above this many nodes, ping and keepalive intervals grow with the fleet."""

Days = Annotated[int, "days"]
Megabytes = Annotated[int, "MB"]
"""10^6 bytes."""
EngineOptions = Annotated[dict[str, str], "engine options"]

SHELLS = ("auto", "suspend", "tmux")
"""Where the dashboard opens a shell."""


@dataclass(frozen=True, slots=True)
class Intervals:
    """Monitoring intervals in seconds. Inventory variables such as `gridtui_interval` override them."""

    ping: float = 1.0
    """Ping interval. Above 1,000 nodes, at least 1 ms per node."""
    ping_timeout: float = 1.0
    """Time until a ping counts as lost."""
    fast: float = 2.0
    """Sample interval for CPU, memory, disk and network."""
    slow: float = 30.0
    """Sample interval for file systems, temperatures, users and units."""
    gpu: float = 10.0
    """Sample interval for GPUs."""
    overdue: float = 10.0
    """Time until a silent probe counts as hung."""


@dataclass(frozen=True, slots=True)
class SshSettings:
    """Connection pool settings."""

    config: str = ""
    """ssh_config file. Empty: the files that `ssh` reads. `none`: no file."""
    known_hosts: str = ""
    """known_hosts file. Empty: as in ssh_config, else `~/.ssh/known_hosts`."""
    host_keys: str = "strict"
    """`strict` rejects unknown keys, `accept-new` stores them. Changed keys are always rejected."""
    logins: int = 16
    """Concurrent logins in total."""
    logins_per_host: int = 4
    """Concurrent logins per address. Keep below sshd's MaxStartups (10:30:100)."""
    sessions: int = 8
    """Channels per connection. Keep below sshd's MaxSessions (10)."""
    connect_timeout: float = 5.0
    """Timeout for TCP and the banner."""
    login_timeout: float = 15.0
    """Timeout for the whole login."""
    keepalive: float = 5.0
    """Idle time before a keepalive; three unanswered ones close the connection.
    Above 1,000 nodes, at least 5 ms per node."""
    backoff: float = 1.0
    """First reconnect delay; doubles each time, with jitter."""
    backoff_max: float = 60.0
    """Longest reconnect delay."""


@dataclass(frozen=True, slots=True)
class GuardSettings:
    """Protection against accidental changes."""

    confirm_above: int = 20
    """On a terminal, confirm changes to more nodes than this."""
    read_only: bool = False
    """Refuse all operations that can change a node."""

    def allow_changes(self) -> None:
        """Raise UsageError in read-only mode."""
        if self.read_only:
            raise UsageError(
                "cannot change nodes in read-only mode",
                hint="remove --read-only, $GRIDTUI_READ_ONLY or guard.read_only in the settings",
            )


@dataclass(frozen=True, slots=True)
class PostureSettings:
    """Periodic posture scans."""

    check: bool = True
    """Scan posture during `check`."""
    every: float = 21600.0
    """Minimum time between scans of a node; up to 25 % is added to spread the load."""
    sudo: bool = True
    """Try `sudo -n` for logins other than root. `check` tries only where it worked before."""


@dataclass(frozen=True, slots=True)
class DashboardSettings:
    """Dashboard appearance and keys."""

    theme: str = "gridtui-dark"
    """Theme name, as listed in the command palette."""
    columns: tuple[str, ...] = ()
    """Columns of the fleet table, in order; empty means all that fit."""
    keys: dict[str, str] = field(default_factory=dict)
    """Keys by action name, e.g. `quit = "ctrl+q"`."""
    views: dict[str, Any] = field(default_factory=dict)
    """Named fleet views, each a table of
    `filter`, `sort`, `descending`, `group`, `folded`, `columns`, `look`, `metric`."""
    dispatch: bool = True
    """Dispatch jobs if no other dispatcher is running."""
    bell: bool = False
    """Ring the terminal bell on a new alert."""
    title: bool = True
    """Show the alert count in the terminal title, if the terminal can restore it."""
    shell: str = "auto"
    """Where node shells open:
    `tmux` (new window), `suspend` (in place of the dashboard) or `auto` (tmux if available)."""
    commands: dict[str, Any] = field(default_factory=dict)
    """Custom commands, each a table of
    `command`, `description`, `key`, `parameters`, `sudo`, `confirm`, `timeout`, `local`, `terminal`, `pause`."""


@dataclass(frozen=True, slots=True)
class PlaybookSettings:
    """How playbooks are found and run."""

    paths: tuple[str, ...] = ()
    """Additional playbook files or directories."""
    forks: int = 0
    """Nodes in parallel. Unset: all selected nodes, limited by this machine's cores."""
    strategy: str = ""
    """Ansible strategy plugin, e.g. `mitogen_linear`. Empty: as configured in Ansible."""
    keep: int = 50
    """Number of stored runs."""
    warm: bool = True
    """Keep Python loaded on each node during a run instead of starting it per task."""


@dataclass(frozen=True, slots=True)
class SlurmSettings:
    """The engine `slurm`."""

    login: str = ""
    """Nodes that run `sbatch`, comma-separated. Empty: this machine if it can, else any node."""
    partition: str = ""
    """Default partition."""
    directory: str = ""
    """Directory for job files. Empty: in the login's home."""
    options: EngineOptions = field(default_factory=dict)
    """Default `--engine-option` values."""
    poll: float = 0.0
    """Time between calls of `squeue`.
    Unset: one minute, or 1 to 30 s on a cluster that gridtui's playbook has set up."""


@dataclass(frozen=True, slots=True)
class HtcondorSettings:
    """The engine `htcondor`."""

    login: str = ""
    """Node that runs `condor_submit`. Empty: detected."""
    options: EngineOptions = field(default_factory=dict)
    """Default `--engine-option` values."""


@dataclass(frozen=True, slots=True)
class KubernetesSettings:
    """The engine `kubernetes`."""

    kubeconfig: str = ""
    """Empty: `$KUBECONFIG` or `~/.kube/config`."""
    context: str = ""
    """Empty: the current context."""
    namespace: str = ""
    """Empty: the context's namespace."""
    image: str = "docker.io/library/debian:stable-slim"
    """Image of jobs without `--image`."""
    helper_image: str = "docker.io/library/busybox:stable"
    """Image that transfers files."""
    options: EngineOptions = field(default_factory=dict)
    """Default `--engine-option` values."""


@dataclass(frozen=True, slots=True)
class JobSettings:
    """How jobs are dispatched."""

    engine: str = "ssh"
    """Default engine: `ssh`, `slurm`, `htcondor`, `kubernetes` or a plug-in."""
    lost_after: float = 300.0
    """Requeue the jobs of a node that is unreachable this long while other nodes respond."""
    drain: float = 3600.0
    """Time for jobs to finish before a playbook reboots their node and requeues them."""
    grace: float = 10.0
    """Time between SIGTERM and SIGKILL for a cancelled job, and between Ctrl-C in `run` and SIGTERM."""
    fetches: int = 8
    """Concurrent output downloads in total."""
    keep: Days = 30
    """Days to store finished jobs, their logs and outputs without a destination."""
    licences: dict[str, int] = field(default_factory=dict)
    """Shared resources for `--licence`, by name: `matlab = 4`."""
    slurm: SlurmSettings = field(default_factory=SlurmSettings)
    htcondor: HtcondorSettings = field(default_factory=HtcondorSettings)
    kubernetes: KubernetesSettings = field(default_factory=KubernetesSettings)
    engines: dict[str, Any] = field(default_factory=dict)
    """Settings of plug-ins, also written as `[jobs.NAME]`."""
    replicas: str = ""
    """Nodes that get a copy of the queue, with its commands, variables and inputs, for `job adopt`."""
    sleep_after: float = 600.0
    """Time without a job after which the dispatcher puts a node back to sleep (`gridtui_power: auto`)."""


@dataclass(frozen=True, slots=True)
class MonitorSettings:
    """Where samples come from."""

    source: str = "ssh"
    """`ssh` or `prometheus=URL`, as `--source`."""
    workers: int = 0
    """Processes that sample nodes. Unset: one per core for large fleets."""
    attach: bool = True
    """Use the background monitor, if it is running."""


@dataclass(frozen=True, slots=True)
class PrometheusSettings:
    """The source `prometheus`."""

    selector: str = ""
    """Label matchers, e.g. `job="node"`."""
    label: str = "instance"
    """Label that identifies a node."""
    interval: float = 15.0
    """Time between queries."""
    credentials_file: str = ""
    """File with a bearer token or `USER:PASSWORD`."""
    ca_file: str = ""
    """Certificate authority for HTTPS."""


@dataclass(frozen=True, slots=True)
class HistorySettings:
    """Recording of states and metrics."""

    on: bool = True
    """Record history while monitoring."""
    keep: Days = 90
    """Days to store history. High-resolution values expire sooner."""
    limit: Megabytes = 500
    """Megabytes per inventory. The oldest high-resolution values are deleted first."""


@dataclass(frozen=True, slots=True)
class AuditSettings:
    """The audit log."""

    key: str = ""
    """SSH key that signs the log, or `none`. Empty: the key that logged in, unless it prompts."""
    signers: str = ""
    """File with other users' keys. Empty: `allowed_signers` in the configuration directory."""
    witness: bool = True
    """Store the log's latest hash on nodes."""


@dataclass(frozen=True, slots=True)
class NotifySettings:
    """Notifications."""

    file: str = ""
    """File with URLs. Empty: `notify.conf` in the configuration directory."""
    limit: int = 3
    """Messages per `period`."""
    period: float = 300.0
    """See `limit`."""
    quiet_hours: str = ""
    """Local time without messages, e.g. `22:00-07:00`."""
    wake: bool = True
    """Send CRITICAL alerts during quiet hours."""
    escalate_after: float = 1800.0
    """Time to acknowledge a CRITICAL alert."""
    timeout: float = 30.0
    """Time for a service to answer."""

    @property
    def path(self) -> Path:
        """The file with the notification URLs."""
        return Path(self.file).expanduser() if self.file else config_folder() / "notify.conf"


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings."""

    intervals: Intervals = field(default_factory=Intervals)
    ssh: SshSettings = field(default_factory=SshSettings)
    guard: GuardSettings = field(default_factory=GuardSettings)
    playbooks: PlaybookSettings = field(default_factory=PlaybookSettings)
    dashboard: DashboardSettings = field(default_factory=DashboardSettings)
    posture: PostureSettings = field(default_factory=PostureSettings)
    jobs: JobSettings = field(default_factory=JobSettings)
    history: HistorySettings = field(default_factory=HistorySettings)
    thresholds: dict[str, Any] = field(default_factory=dict)
    """Health rules for all nodes, in the format of `gridtui_thresholds`."""
    monitor: MonitorSettings = field(default_factory=MonitorSettings)
    prometheus: PrometheusSettings = field(default_factory=PrometheusSettings)
    audit: AuditSettings = field(default_factory=AuditSettings)
    notify: NotifySettings = field(default_factory=NotifySettings)
    policies: dict[str, Any] = field(default_factory=dict)
    """Alert policies, each a table of `nodes`, `problem`, `warn`, `crit`."""


WarningCallback = Callable[[str], None]


def scale_intervals(settings: Settings, nodes: int) -> Settings:
    """Lengthen ping and keepalive intervals so that one process can handle this many nodes."""
    thousands = nodes / LARGE_FLEET
    if thousands <= 1:
        return settings

    # For each thousand nodes, pings need at least 1 s, and keepalives 5 s.
    intervals = replace(settings.intervals, ping=max(settings.intervals.ping, thousands))
    ssh = replace(settings.ssh, keepalive=max(settings.ssh.keepalive, 5 * thousands))
    return replace(settings, intervals=intervals, ssh=ssh)


def apply_read_only_variable(settings: Settings) -> Settings:
    """Turn read-only mode on if `$GRIDTUI_READ_ONLY` says so. The variable never turns it off. Raises SettingsError."""
    value = os.environ.get("GRIDTUI_READ_ONLY", "").strip().lower()
    if value in _SWITCH_OFF:
        return settings
    if value not in _SWITCH_ON:
        raise SettingsError(f"invalid GRIDTUI_READ_ONLY {value!r}", hint="use 1 or 0")
    return replace(settings, guard=replace(settings.guard, read_only=True))


def describe_monitoring(settings: Settings) -> str:
    """Return a text with the settings that affect monitoring. Two processes can share a monitor only if it is equal."""
    parts = ("intervals", "ssh", "thresholds", "monitor", "prometheus", "posture", "history", "policies", "notify")
    return repr([getattr(settings, name) for name in parts])


@renamed_keywords(warning="on_warning")
def load(path: Path | None = None, on_warning: WarningCallback = lambda text: None) -> Settings:
    """Load the settings. Only an explicitly named file must exist. Raises SettingsError.

    Unknown names, which may come from a newer release, are ignored and reported to `on_warning`.
    """
    named = path
    if not named and os.environ.get("GRIDTUI_CONFIG"):
        named = Path(os.environ["GRIDTUI_CONFIG"])
    source = named or config_folder() / "config.toml"

    try:
        with source.open("rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        if named:
            raise SettingsError(f"{source}: no such settings file") from None
        return Settings()
    except OSError as error:
        raise SettingsError(f"cannot read {source}: {error.strerror}") from None
    if len(data) > MAX_FILE_BYTES:
        raise SettingsError(f"{source}: larger than {MAX_FILE_BYTES >> 20} MB", hint="name a settings file in TOML")

    document = _parse_toml(data, str(source))
    settings: Settings = _build(Settings, document, str(source), prefix="", on_warning=on_warning)
    if settings.thresholds:
        _drop_unknown_metrics(settings.thresholds, source, on_warning)
    _validate(settings, source)
    return settings


def _drop_unknown_metrics(thresholds: dict[str, Any], source: Path, on_warning: WarningCallback) -> None:
    """Remove the thresholds whose name is no metric or rule, with a warning for each."""
    from .model.metrics import CHECK, METRICS

    # Each metric has a rule. The other rules are for custom checks, reachability, and states that change too often.
    rules = {*METRICS, CHECK, "reach", "flapping"}
    known = set(rules)
    for name in thresholds:
        rule, _, _ = name.partition(":")  # a name may be limited to one object, as in `disk:/var`
        if name in METRICS or rule in rules:
            known.add(name)
    _drop_unknown(thresholds, known, where=f"{source}: thresholds.", noun="metric", on_warning=on_warning)


def _validate(settings: Settings, source: Path) -> None:
    """Raise SettingsError for a value that has the right type, but is not allowed."""
    if settings.ssh.host_keys not in ("strict", "accept-new"):
        raise SettingsError(
            f"{source}: ssh.host_keys is {settings.ssh.host_keys!r}; it must be `strict` or `accept-new`"
        )
    if settings.dashboard.shell not in SHELLS:
        expected = ", ".join(f"`{shell}`" for shell in SHELLS)
        raise SettingsError(f"{source}: dashboard.shell is {settings.dashboard.shell!r}; it must be one of {expected}")
    if settings.ssh.config not in ("", "none") and not Path(settings.ssh.config).expanduser().exists():
        # Fail here, or every node would appear to be unreachable.
        raise SettingsError(f"{source}: invalid ssh.config {settings.ssh.config!r}: no such file")
    for item in fields(Intervals):
        seconds = getattr(settings.intervals, item.name)
        if not MIN_INTERVAL <= seconds <= MAX_INTERVAL:
            raise SettingsError(
                f"{source}: intervals.{item.name} is {seconds:g}; "
                f"it must be from {MIN_INTERVAL:g} s to a week ({MAX_INTERVAL:g})"
            )


def decode_text(data: bytes, source: str) -> str:
    """Decode UTF-8 or, for Windows editors, text with a byte-order mark or in UTF-16. Raises SettingsError."""
    encoding = _detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        encoding_name = encoding.removesuffix("-sig").upper()
        raise SettingsError(
            f"{source}: line {line} is not valid {encoding_name}",
            hint="fix: save the file as UTF-8, in the editor or by `iconv -f WINDOWS-1252 -t UTF-8`",
        ) from None
    if "\n" in text:
        return text
    return text.replace("\r", "\n")  # the lines may end with a carriage return alone


def _detect_encoding(data: bytes) -> str:
    """Return the name of the codec that fits the first two bytes of a text."""
    if data[:2] in (b"\xff\xfe", b"\xfe\xff"):  # the byte-order marks
        return "utf-16"
    if b"\0" in data[:2]:  # UTF-16 without a mark: one of the first two bytes of ASCII text is zero
        return "utf-16-be" if data[:1] == b"\0" else "utf-16-le"
    return "utf-8-sig"


def _parse_toml(data: bytes, source: str) -> dict[str, Any]:
    text = decode_text(data, source)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f"{source}: not valid TOML: {error}", hint=_quoting_hint(text, str(error))) from None


_UNQUOTED_SETTING = re.compile(r"\s*(?P<key>[\w.-]+\s*=)\s*(?P<value>[\w.%:~@/-][\w .%:~@/-]*?)\s*(#.*)?")
"""Matches a line such as `fast = 5s  # a comment`. The group `key` includes the equals sign."""


def _quoting_hint(text: str, problem: str) -> str:
    """Suggest a fix if the invalid line only lacks quotes; else return "". `problem` is the TOML parser's message."""
    location = re.search(r"at line (\d+)", problem)
    if not location:
        return ""
    line = text.split("\n")[int(location[1]) - 1]
    match = _UNQUOTED_SETTING.fullmatch(line)
    if not match:
        return ""
    return f'fix: {match["key"]} "{match["value"]}"'


def _build(kind: type[Any], data: dict[str, Any], source: str, prefix: str, on_warning: WarningCallback) -> Any:
    """Create the settings dataclass `kind` from a TOML table. Raises SettingsError.

    `source` is the file and `prefix` the table's name, such as `jobs.slurm.`. Both are only for messages.
    """
    field_types = get_type_hints(kind, include_extras=True)
    plugins = _take_plugin_tables(data, field_types) if kind is JobSettings else {}
    _drop_unknown(data, set(field_types), where=f"{source}: {prefix}", noun="setting", on_warning=on_warning)

    values = {}
    for name, value in data.items():
        values[name] = _convert(field_types[name], value, source, f"{prefix}{name}", on_warning)
    section = kind(**values)
    if plugins:
        return replace(section, engines=section.engines | plugins)
    return section


def _take_plugin_tables(jobs: dict[str, Any], known: Mapping[str, object]) -> dict[str, Any]:
    """Remove the tables `[jobs.NAME]` of installed engine plug-ins from `jobs`, and return them by name.

    `jobs` is the table `[jobs]`, and `known` has the names of its own settings. Other unknown names stay in it, because
    they may be typing errors.
    """
    names = [name for name, value in jobs.items() if name not in known and isinstance(value, dict)]
    if not names:
        return {}
    from importlib.metadata import entry_points

    installed = entry_points(group=ENTRY_POINT_GROUP).names
    return {name: jobs.pop(name) for name in names if name in installed}


def _drop_unknown(data: dict[str, Any], known: set[str], where: str, noun: str, on_warning: WarningCallback) -> None:
    """Remove unknown names from `data`, with a warning for each.

    A warning looks like `config.toml: ssh.login: unknown setting, ignored`. There, `where` is `config.toml: ssh.` and
    `noun` is `setting`.
    """
    unknown = [name for name in data if name not in known]
    for name in unknown:
        del data[name]
        warning = f"{where}{name}: unknown {noun}, ignored"
        similar = difflib.get_close_matches(name, known, n=1)
        if similar:
            warning += f"; did you mean {similar[0]}?"
        on_warning(warning)


def _convert(kind: Any, value: Any, source: str, name: str, on_warning: WarningCallback) -> Any:
    """Convert the TOML value of the setting `name` to `kind`, the type of its field. Raises SettingsError.

    Text is parsed if the type has a parser: `"1h30m"` becomes 5400.0. `source` is the file, for messages.
    """
    if is_dataclass(kind) and isinstance(value, dict):
        # `kind` is always a class, but for the type checker `is_dataclass` also accepts an instance.
        section_class = kind if isinstance(kind, type) else type(kind)
        return _build(section_class, value, source, f"{name}.", on_warning)
    if isinstance(value, str) and kind in _PARSERS:
        try:
            return _PARSERS[kind](value)
        except UsageError as error:
            raise SettingsError(f"{source}: {name}: {error.message}", hint=error.hint) from None
    if kind == EngineOptions and isinstance(value, dict):
        return _convert_engine_options(value, source, name)

    if not _fits_type(kind, value):
        expected = _TYPE_DESCRIPTIONS.get(kind, "a table")
        raise SettingsError(f"{source}: {name} is {value!r}; it must be {expected}")
    if kind is float:
        return float(value)
    if kind == tuple[str, ...]:
        return tuple(value)
    return value


def _convert_engine_options(options: dict[str, Any], source: str, name: str) -> dict[str, str]:
    """Return the options with their numbers written as text. Raises SettingsError for values of other types."""
    for key, value in options.items():
        if type(value) not in (str, int, float):
            raise SettingsError(
                f"{source}: {name}.{key} is {value!r}; it must be text or a number", hint='write "" for a flag'
            )
    return {key: str(value) for key, value in options.items()}


def _fits_type(kind: Any, value: Any) -> bool:
    """Whether a TOML value is valid for a field of the type `kind`."""
    # Numbers are tested with `type`, because `isinstance` takes True for an int.
    if kind is float:
        return type(value) in (int, float) and value > 0
    if kind in (int, Days, Megabytes):
        return type(value) is int and value > 0
    if kind in (bool, str):
        return isinstance(value, kind)
    if kind == tuple[str, ...]:
        return isinstance(value, list) and all(isinstance(item, str) for item in value)

    if not isinstance(value, dict):
        return False
    if kind == dict[str, str]:
        return all(isinstance(item, str) for item in value.values())
    if kind == dict[str, int]:
        return all(type(item) is int and item >= 0 for item in value.values())
    return bool(kind == dict[str, Any])


_TYPE_DESCRIPTIONS: dict[Any, str] = {
    float: "a number above 0",
    int: "a whole number above 0",
    Days: "a whole number of days above 0",
    Megabytes: "a whole number of megabytes above 0",
    bool: "true or false",
    str: "text",
    tuple[str, ...]: "a list of text",
    dict[str, str]: "a table of text",
    dict[str, int]: "a table of whole numbers",
}


def _parse_days(text: str) -> int:
    """Parse a duration such as `2w`, and round it up to whole days. A number without a unit means days."""
    seconds_per_day = 86400
    seconds = amounts.parse_positive_duration(text, bare=seconds_per_day)
    return math.ceil(seconds / seconds_per_day)


def _parse_megabytes(text: str) -> int:
    """Parse a size such as `2G` into whole megabytes, at least 1. A number without a unit means megabytes."""
    megabyte = 10**6
    size = amounts.parse_size(text, bare=megabyte)
    return max(1, size // megabyte)


_PARSERS: dict[Any, Callable[[str], Any]] = {
    float: amounts.parse_positive_duration,
    bool: amounts.parse_bool,
    Days: _parse_days,
    Megabytes: _parse_megabytes,
}
"""Parsers for values written as strings."""


def config_folder() -> Path:
    """`$XDG_CONFIG_HOME/gridtui`, else `~/.config/gridtui`."""
    return _xdg("XDG_CONFIG_HOME", ".config")


def state_folder() -> Path:
    """`$XDG_STATE_HOME/gridtui`, else `~/.local/state/gridtui`. `store` creates it, mode 0700."""
    return _xdg("XDG_STATE_HOME", ".local/state")


SERVICE_VARIABLE = "GRIDTUI_SERVICE"
"""The variable that holds the kind of service, in the services that `cron --install` and `watch --install` write."""


def get_service_key() -> Path:
    """Return the path of the SSH key that only the services use.

    It is not in the configuration directory, because people publish that directory.
    """
    return state_folder() / "service-key"


def _xdg(variable: str, fallback: str) -> Path:
    """Return gridtui's directory below the one in `variable`, or else below `fallback` in the home directory."""
    base = os.environ.get(variable, "")
    if base.startswith("/"):  # the XDG base directory specification requires ignoring relative paths
        return Path(base) / "gridtui"
    return Path.home() / fallback / "gridtui"


def configured_engines(settings: JobSettings, nodes: Mapping[str, Node]) -> list[str]:
    """Return the names of the job engines in use: first the default engine, then the others in sorted order.

    The others are those that the inventory or `$GRIDTUI_ENGINE` names, and those that have settings.
    """
    engines = {str(node.vars.get("gridtui_engine") or "") for node in nodes.values()}
    engines.add(os.environ.get("GRIDTUI_ENGINE", "").strip())

    defaults = JobSettings()
    for name in ("slurm", "htcondor", "kubernetes"):
        if getattr(settings, name) != getattr(defaults, name):
            engines.add(name)
    engines.update(settings.engines)

    others = engines - {"", settings.engine}
    return [settings.engine, *sorted(others)]


install_aliases(__name__)
