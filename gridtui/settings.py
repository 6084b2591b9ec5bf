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
from functools import lru_cache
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
    """Seconds between two pings of a node. With more than 1,000 nodes, gridtui waits at least 1 s for each 1,000 nodes:
    5 s for 5,000 nodes."""
    ping_timeout: float = 1.0
    """Seconds that gridtui waits for the reply to a ping. Without a reply in that time, the ping is lost."""
    fast: float = 2.0
    """Seconds between two measurements of a node's CPU, memory, disk activity and network traffic."""
    slow: float = 30.0
    """Seconds between two measurements of a node's file systems, temperatures, logged-in users and systemd units."""
    gpu: float = 10.0
    """Seconds between two measurements of a node's GPUs."""
    overdue: float = 10.0
    """Seconds that gridtui waits for a node to send a measurement. After that time, gridtui reports an error for the
    node, and skips the measurement that hung for a minute, and for 10 minutes if it hangs again."""


@dataclass(frozen=True, slots=True)
class SshSettings:
    """Connection pool settings."""

    config: str = ""
    """The ssh_config file that gridtui reads. If empty, gridtui reads the same files as `ssh`; with `"none"`, it reads
    no file."""
    known_hosts: str = ""
    """The known_hosts file with the host keys of your nodes. If empty, gridtui uses `UserKnownHostsFile` from your
    ssh_config, or else `~/.ssh/known_hosts`."""
    host_keys: str = "strict"
    """What to do if a node is not in known_hosts: `strict` refuses to log in, and `accept-new` adds the node's host key
    to known_hosts. A host key that has changed is always rejected."""
    logins: int = 16
    """The most SSH logins that can be in progress at once, to all nodes together. Connections that are already open are
    not limited."""
    logins_per_host: int = 4
    """The most SSH logins that can be in progress at once to one address. Keep it below the first number of sshd's
    `MaxStartups` (10 by default), or sshd drops logins."""
    sessions: int = 8
    """The most commands that run at once over one SSH connection. Keep it below `MaxSessions` of the nodes' sshd (10 by
    default)."""
    connect_timeout: float = 5.0
    """Seconds that gridtui waits for a node to accept the TCP connection, and for the first line from its SSH server.
    `ConnectTimeout` in your ssh_config overrides this setting."""
    login_timeout: float = 15.0
    """Seconds that a whole SSH login may take before gridtui gives up."""
    keepalive: float = 5.0
    """Seconds without traffic after which gridtui tests an SSH connection; after three tests without an answer, it
    closes the connection. With more than 1,000 nodes, the time is at least 5 s for each 1,000 nodes."""
    backoff: float = 1.0
    """Seconds that gridtui waits after a failed connection before it tries that node again. The wait doubles after each
    further failure, and varies a little at random."""
    backoff_max: float = 60.0
    """The longest wait between two tries to connect to a node, in seconds."""


@dataclass(frozen=True, slots=True)
class GuardSettings:
    """Protection against accidental changes."""

    confirm_above: int = 20
    """If a command such as `exec` or `push` would change more than this number of nodes, gridtui asks you first.
    Without a terminal, as in cron, it does not ask."""
    read_only: bool = False
    """If true, gridtui refuses every operation that can change a node, as with the option `--read-only`."""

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
    """If true, `gridtui check` also makes a new security report for each node whose report is older than
    `posture.every`."""
    every: float = 21600.0
    """Seconds between two automatic security reports of a node (21600 is six hours). gridtui adds up to 25 % for each
    node, so that the nodes are not all scanned at once."""
    sudo: bool = True
    """If true, gridtui may use sudo on a node to read what your login may not: data for security reports, logs,
    containers and disk health. For its security reports, `gridtui check` uses sudo only on nodes where sudo has worked
    before."""


@dataclass(frozen=True, slots=True)
class DashboardSettings:
    """Dashboard appearance and keys."""

    theme: str = "gridtui-dark"
    """The name of the dashboard's colour theme. gridtui's own are `dark`, `light`, `contrast`, `safe` and `mono`. To
    see all names, press `Ctrl+P` in the dashboard and search for "theme"."""
    columns: tuple[str, ...] = ()
    """The columns of the dashboard's table of nodes, from left to right, such as `["state", "name", "cpu"]`. If empty,
    the table shows all columns that fit."""
    keys: dict[str, str] = field(default_factory=dict)
    """Your own keys for the dashboard, with one line for each action, such as `quit = "ctrl+q"`."""
    views: dict[str, Any] = field(default_factory=dict)
    """Saved filters and layouts for the table of nodes, which you open with `V` in the dashboard. Each is a section
    `[dashboard.views.NAME]` that can set `filter`, `sort`, `descending`, `group`, `folded`, `columns`, `look` and
    `metric`."""
    dispatch: bool = True
    """If true, the dashboard starts your waiting jobs on nodes, unless another gridtui process already does that."""
    bell: bool = False
    """If true, the dashboard rings the terminal's bell when a new alert begins."""
    title: bool = True
    """If true, the dashboard shows the number of alerts in the terminal's title. It does so only in terminals that can
    restore the old title afterwards."""
    shell: str = "auto"
    """Where the dashboard opens a shell on a node: `tmux` uses a new tmux window, and `suspend` uses the dashboard's
    own terminal. `auto` means `tmux` if the dashboard runs inside tmux, and `suspend` otherwise."""
    commands: dict[str, Any] = field(default_factory=dict)
    """Your own commands, which you run with `!` in the dashboard. Each is a section `[dashboard.commands.NAME]` that
    can set `command`, `description`, `key`, `parameters`, `sudo`, `confirm`, `timeout`, `local`, `terminal` and
    `pause`."""


@dataclass(frozen=True, slots=True)
class PlaybookSettings:
    """How playbooks are found and run."""

    paths: tuple[str, ...] = ()
    """Your own playbook files, or directories that contain them. You can then run these playbooks by name, like those
    that come with gridtui."""
    forks: int = 0
    """How many nodes a playbook works on at once. If you leave the setting out, that is up to 8 nodes for each CPU core
    of your machine, or up to 16 nodes on a machine with one core."""
    strategy: str = ""
    """The Ansible strategy plugin with which playbooks run, such as `mitogen_linear`. If empty, Ansible's own
    configuration decides."""
    keep: int = 50
    """How many of the latest playbook runs gridtui keeps on your machine, for `gridtui playbook runs`."""
    warm: bool = True
    """If true, one Python process stays running on each node during a playbook run, which makes the run faster. If
    false, Ansible starts a new Python for each task."""


@dataclass(frozen=True, slots=True)
class SlurmSettings:
    """The engine `slurm`."""

    login: str = ""
    """The machines on which gridtui may run Slurm's commands, such as `sbatch`, separated by commas; it uses the first
    that works. If empty, gridtui tries your machine first, and then the nodes of the inventory."""
    partition: str = ""
    """The Slurm partition for jobs that do not name one. If empty, Slurm chooses its default partition."""
    directory: str = ""
    """The directory on the Slurm cluster in which gridtui keeps the files of jobs. If empty, it is
    `~/.local/state/gridtui/slurm`."""
    options: EngineOptions = field(default_factory=dict)
    """Options for every Slurm job, as you would give them with `--engine-option`. For example, `account = "lab"` means
    `--engine-option account=lab`."""
    poll: float = 0.0
    """Seconds between two calls of `squeue`, with which gridtui learns the state of its Slurm jobs. If you leave the
    setting out, that is 1 to 30 s on a cluster that gridtui's playbook `slurm` has set up, and 60 s on any other."""


@dataclass(frozen=True, slots=True)
class HtcondorSettings:
    """The engine `htcondor`."""

    login: str = ""
    """The machine on which gridtui runs HTCondor's commands, such as `condor_submit`. If empty, gridtui tries your
    machine first, and then the nodes of the inventory."""
    options: EngineOptions = field(default_factory=dict)
    """Options for every HTCondor job, as you would give them with `--engine-option`. Write each as a line
    `NAME = "VALUE"`."""


@dataclass(frozen=True, slots=True)
class KubernetesSettings:
    """The engine `kubernetes`."""

    kubeconfig: str = ""
    """The kubeconfig file on your machine that says how to reach the Kubernetes cluster. If empty, gridtui uses
    `$KUBECONFIG`, or else `~/.kube/config`."""
    context: str = ""
    """The context (cluster and user) in the kubeconfig file that gridtui uses. If empty, it uses the file's current
    context."""
    namespace: str = ""
    """The Kubernetes namespace in which jobs run. If empty, they run in the namespace that the kubeconfig file gives
    for the context."""
    image: str = "docker.io/library/debian:stable-slim"
    """The container image for a Kubernetes job that you submit without `--image`."""
    helper_image: str = "docker.io/library/busybox:stable"
    """The image of the helper container that copies a job's files into and out of its Kubernetes pod."""
    options: EngineOptions = field(default_factory=dict)
    """Options for every Kubernetes job, as you would give them with `--engine-option`. Write each as a line
    `NAME = "VALUE"`."""


@dataclass(frozen=True, slots=True)
class JobSettings:
    """How jobs are dispatched."""

    engine: str = "ssh"
    """The engine that runs a job that you submit without `--engine`: `ssh`, `slurm`, `htcondor`, `kubernetes`, or the
    name of an engine that you have installed as a plug-in."""
    lost_after: float = 300.0
    """Seconds that a node may be unreachable before gridtui puts the node's running jobs back into the queue. gridtui
    does so only while other nodes answer, because otherwise your own network may be down."""
    drain: float = 3600.0
    """Seconds that gridtui waits for a node's jobs to end before it reboots the node, for example in a playbook. Jobs
    that are still running after that time go back into the queue."""
    grace: float = 10.0
    """Seconds that a cancelled job has to exit after SIGTERM, before it gets SIGKILL. After Ctrl-C in `gridtui run`,
    gridtui also waits this long before it sends SIGTERM."""
    fetches: int = 8
    """How many downloads of job outputs to your machine can run at once, from all nodes together."""
    keep: Days = 30
    """Days after a job's end until gridtui deletes the job and its logs from your machine. gridtui then also deletes
    the outputs that it has stored in its state directory, but not outputs in a folder of your own."""
    licences: dict[str, int] = field(default_factory=dict)
    """How many units of each software licence you have, such as `matlab = 4`. With that line, at most four jobs with
    `--licence matlab` run at once."""
    slurm: SlurmSettings = field(default_factory=SlurmSettings)
    htcondor: HtcondorSettings = field(default_factory=HtcondorSettings)
    kubernetes: KubernetesSettings = field(default_factory=KubernetesSettings)
    engines: dict[str, Any] = field(default_factory=dict)
    """Settings for engines that you have installed as plug-ins. Write them in a section `[jobs.engines.NAME]` or
    `[jobs.NAME]`, where NAME is the engine's name."""
    replicas: str = ""
    """The nodes that keep a copy of your job queue, such as `"nas,server1"`, so that another machine can take over with
    `gridtui job adopt`. A copy includes the jobs' commands, variables and input files. If empty, no copies are made."""
    sleep_after: float = 600.0
    """Seconds without a job after which gridtui puts a node back to sleep. This applies only to a node with
    `gridtui_power: auto` that gridtui has woken for a job."""


@dataclass(frozen=True, slots=True)
class MonitorSettings:
    """Where samples come from."""

    source: str = "ssh"
    """Where gridtui gets its measurements, as with the option `--source`: `ssh` measures the nodes over SSH, and
    `prometheus=URL` reads the values from your Prometheus server."""
    workers: int = 0
    """How many processes on your machine share the work of measuring the nodes, from 1 to 64. If you leave the setting
    out, gridtui uses one process for up to 1,000 nodes. For more nodes, it uses one per CPU core, but at most one per
    500 nodes."""
    attach: bool = True
    """If true and `gridtui watch` is running, the dashboard and `gridtui check` use its measurements. If false, they
    always connect to the nodes themselves."""


@dataclass(frozen=True, slots=True)
class PrometheusSettings:
    """The source `prometheus`."""

    selector: str = ""
    """Prometheus label conditions that limit which targets gridtui reads, such as `'job="node"'`. If empty, gridtui
    reads all node_exporter targets."""
    label: str = "instance"
    """The Prometheus label whose value says which node a metric belongs to."""
    interval: float = 15.0
    """Seconds between two readings of the metrics from Prometheus."""
    credentials_file: str = ""
    """A file on your machine with the login for Prometheus: a bearer token, or `USER:PASSWORD`. If empty, gridtui sends
    no login."""
    ca_file: str = ""
    """A file with the certificate of the authority that has signed your Prometheus server's HTTPS certificate. If
    empty, gridtui uses the authorities that your system trusts."""


@dataclass(frozen=True, slots=True)
class HistorySettings:
    """Recording of states and metrics."""

    on: bool = True
    """If true, gridtui records the nodes' states and measurements on your machine while it monitors them.
    `gridtui history` and `gridtui replay` show these records."""
    keep: Days = 90
    """Days for which gridtui keeps recorded events, and one value per 15 minutes of each measurement. More detailed
    values are deleted sooner."""
    limit: Megabytes = 500
    """The size limit for the recorded history of one inventory, in megabytes. Above the limit, gridtui first deletes
    the oldest of the most detailed values."""


@dataclass(frozen=True, slots=True)
class AuditSettings:
    """The audit log."""

    key: str = ""
    """The file with the SSH key that signs your audit log; `"none"` turns signatures off. If empty, gridtui uses the
    key with which you log in to the nodes, unless that key asks for a confirmation or a touch."""
    signers: str = ""
    """The file with your colleagues' public keys, with which gridtui verifies their audit logs. If empty, it is
    `~/.config/gridtui/allowed_signers`."""
    witness: bool = True
    """If true, gridtui stores the newest hash of your audit log on nodes. `gridtui audit verify` can then detect that
    somebody has rewritten the log."""


@dataclass(frozen=True, slots=True)
class NotifySettings:
    """Notifications."""

    file: str = ""
    """The file with the URLs to which gridtui sends notifications. If empty, it is `~/.config/gridtui/notify.conf`."""
    limit: int = 3
    """The most notifications that gridtui sends within `notify.period`; it sends further changes later, as one summary.
    A node's first CRITICAL alert, and the message that a node is down, ignore this limit."""
    period: float = 300.0
    """The time in seconds to which `notify.limit` applies. With the defaults, you get at most 3 notifications in 5
    minutes."""
    quiet_hours: str = ""
    """A daily period in local time, such as `"22:00-07:00"`, in which gridtui only collects notifications, to send them
    afterwards as one summary. If empty, there are no quiet hours."""
    wake: bool = True
    """If true, gridtui sends CRITICAL alerts at once, even during `notify.quiet_hours`."""
    escalate_after: float = 1800.0
    """Seconds that you have to acknowledge a CRITICAL alert with `gridtui ack`. After that time, the alert also goes to
    the URLs that are marked `escalation=` in `notify.conf`."""
    timeout: float = 30.0
    """Seconds that gridtui waits for a mail server, chat or other service to accept a notification."""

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
    """The values at which a metric makes a node WARNING or CRITICAL, for all nodes. For example,
    `disk = {warn = 80, crit = 90}` warns of a file system that is 80 % full."""
    monitor: MonitorSettings = field(default_factory=MonitorSettings)
    prometheus: PrometheusSettings = field(default_factory=PrometheusSettings)
    audit: AuditSettings = field(default_factory=AuditSettings)
    notify: NotifySettings = field(default_factory=NotifySettings)
    policies: dict[str, Any] = field(default_factory=dict)
    """Rules that raise one alert when too many nodes of a group have a problem, in place of one alert per node. Each is
    a section `[policies.NAME]` that can set `nodes`, `problem`, `warn` and `crit`."""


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
        is_metric = name in METRICS  # also true for any `check.NAME`, which iterating over `METRICS` does not yield
        if is_metric or rule in rules:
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
        return _build_own_path(base)
    return _build_own_path(Path.home(), fallback)


@lru_cache(16)
def _build_own_path(*parents: str | Path) -> Path:
    """Return the path of the directory `gridtui` below these. Building it costs more than polling a file in it."""
    return Path(*parents, "gridtui")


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
