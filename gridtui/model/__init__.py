"""Immutable values shared by all packages, and functions that format values for display.

The *controller* is the machine that runs gridtui, and a *node* is a machine that it manages. A *probe* measures one
thing on a node, and a *sample* holds the results of all probes at one moment. A *rule* judges a sample.

The core uses seconds, bytes, bytes per second, degrees Celsius, watts and percent (0 to 100). Times are seconds since
the epoch.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from types import MappingProxyType
from typing import Any

from .._base.compat import install_aliases
from ..errors import UnknownNodeError

NOTHING: Mapping[str, Any] = MappingProxyType({})


class Layer(StrEnum):
    """The layers between the controller and a node's shell, lowest first."""

    ICMP = "icmp"
    TCP = "tcp"
    BANNER = "banner"
    LOGIN = "login"
    SHELL = "shell"
    EXPORTER = "exporter"
    """With Prometheus as the source: it cannot scrape the node."""


NETWORK_LAYERS = (Layer.ICMP, Layer.TCP)
"""A node that fails at one of these layers is not reached at all. It may be off."""
LOGIN_LAYERS = (Layer.LOGIN, Layer.SHELL)
"""The layers at which a node fails that is running, but does not let us in."""


class PingMethod(StrEnum):
    """How a round trip was measured."""

    ICMP = "icmp"
    """An unprivileged ICMP datagram socket."""
    RAW = "raw"
    """A raw ICMP socket (root, or CAP_NET_RAW)."""
    TCP = "tcp"
    """The time of a TCP connect to the SSH port."""
    SSH = "ssh"
    """A sample request over the open connection, for nodes behind a gateway."""
    LOCAL = "local"
    """This machine: nothing to measure."""
    NONE = "none"
    """The source of the samples measures no round trips."""


class State(IntEnum):
    """A node's health, as the Monitoring Plugins define it. The number is the exit status.

    Combine states with `worst` and not with `max`, because UNKNOWN is not the worst.
    """

    OK = 0
    WARNING = 1
    CRITICAL = 2
    UNKNOWN = 3


_SEVERITY = {State.OK: 0, State.UNKNOWN: 1, State.WARNING: 2, State.CRITICAL: 3}


def worst(*states: State) -> State:
    """Return the worst state: CRITICAL, then WARNING, UNKNOWN and OK (the default)."""
    return max(states, key=_SEVERITY.__getitem__, default=State.OK)


@dataclass(frozen=True, slots=True)
class CheckTarget:
    """What a custom check tests from the controller: a URL, or else a TCP port of its node."""

    url: str = field(default="", repr=False)
    """May contain secrets."""
    port: int = 0
    contains: str = field(default="", repr=False)
    """A text that the page must have. It may be a secret."""
    statuses: tuple[int, ...] = ()
    """The HTTP statuses that are fine. Empty means 200 to 299."""
    ca: str = ""
    """The path of a file with certificates to trust, beside those of the system."""


@dataclass(frozen=True, slots=True)
class CustomCheck:
    """One entry of `gridtui_checks`: a command that follows the monitoring-plugins convention, a URL or a port."""

    name: str
    command: str = field(repr=False)
    """May contain secrets. It is empty if the check has a `target`."""
    interval: float | None = None
    """Seconds. None: in every direct check, and once a minute in a monitor. Each direct check tests a `target`."""
    timeout: float = 30.0
    sudo: bool = False
    target: CheckTarget | None = field(default=None, kw_only=True)
    problem: str = field(default="", kw_only=True, repr=False)
    """Set if this stands in for the checks of a node whose `gridtui_checks` cannot be evaluated: the error."""

    def find_obstacle(self, ping_only: bool) -> tuple[str, str] | None:
        """Return why the command can never run, and the fix; None if it can. `ping_only` is that of its node."""
        if self.command.startswith(("http://", "https://")):
            return "its command is a URL", f"write `{self.name}: {{url: URL}}`"
        if self.command and ping_only:
            fix = "give this host its own `gridtui_checks`: url or port checks, or `{}` for none"
            return "a command needs a login, and gridtui_ping_only is set", fix
        return None


@dataclass(frozen=True, slots=True)
class Node:
    """One machine of the inventory, with its effective variables."""

    name: str
    """`inventory_hostname`."""
    address: str
    """`ansible_host`, or the name. May be an unresolved ssh_config alias."""
    port: int | None = None
    """`ansible_port`; None leaves it to ssh_config."""
    user: str | None = None
    """`ansible_user`; None leaves it to ssh_config."""
    local: bool = False
    """`ansible_connection: local`."""
    identity: str | None = None
    """`ansible_ssh_private_key_file`, `~` expanded."""
    ssh_options: Mapping[str, str] = NOTHING
    """OpenSSH options from `ansible_ssh_common_args` and `ansible_ssh_extra_args`, by lower-case name (`proxyjump`)."""
    groups: tuple[str, ...] = ()
    """Sorted, without `all`."""
    vars: Mapping[str, Any] = NOTHING
    """Effective variables, as `ansible-inventory` gives them."""
    labels: Mapping[str, str] = NOTHING
    """`gridtui_labels`."""
    thresholds: Mapping[str, Any] = NOTHING
    """`gridtui_thresholds`: rule name to its settings; read by `health.rules`."""
    parent: str | None = None
    """`gridtui_parent`: the node through which this one is reached."""
    maintenance: bool = False
    """`gridtui_maintenance`: monitored, but raises no alerts."""
    interval: float | None = None
    """`gridtui_interval`: seconds between fast samples; None uses the setting."""
    slow_interval: float | None = None
    """`gridtui_slow_interval`: seconds between slow samples."""
    ping_interval: float | None = None
    """`gridtui_ping_interval`: seconds between pings."""
    problem: str = ""
    """Why the node is unusable (a required variable has no value), with file, line and fix."""
    encrypted: frozenset[str] = frozenset()
    """The names of the fields whose values were encrypted with ansible-vault.

    Their values are never printed, stored or put on a command line; see `public`.
    """
    job_user: str | None = None
    """`gridtui_job_user`: the login for jobs and their placement; None: `user`."""
    checks: tuple[CustomCheck, ...] = ()
    """`gridtui_checks`."""
    ping_only: bool = False
    """`gridtui_ping_only`: a switch or printer, which is never logged in to."""
    bwlimit: int | None = None
    """`gridtui_bwlimit` in bytes per second."""
    auto_power: bool = False
    """`gridtui_power: auto`."""
    wake_command: str = field(default="", repr=False)
    """`gridtui_wake_command`. It may contain secrets."""
    sleep_command: str = field(default="", repr=False)
    """`gridtui_sleep_command`. It may contain secrets."""
    watcher: str | None = field(default=None, kw_only=True, repr=False)
    """`gridtui_watcher`: the node that runs the team's monitor."""

    @property
    def owner(self) -> str:
        """The label `owner`. A node without one counts as an owner of its own."""
        return self.labels.get("owner") or f"({self.name})"

    def for_jobs(self) -> Node:
        """Return this node with its job login as `user`."""
        if self.job_user in (None, self.user):
            return self

        # The new `user` is secret exactly if `job_user` is.
        encrypted = self.encrypted - {"user"}
        if "job_user" in self.encrypted:
            encrypted |= {"user"}
        return replace(self, user=self.job_user, encrypted=encrypted)

    def public(self, name: str) -> Any:
        """Return a field for display or storage, or `<vault>` if it is encrypted."""
        return "<vault>" if name in self.encrypted else getattr(self, name)

    @property
    def is_login_encrypted(self) -> bool:
        """Whether `ssh` arguments would reveal an encrypted value to other users of the controller."""
        return not self.encrypted.isdisjoint(("address", "port", "user", "identity", "ssh_options"))


def list_names(names: Iterable[str]) -> list[str]:
    """Return the names in their order, without duplicates. A string is one name, not a name per character."""
    if isinstance(names, str):
        return [names]
    return list(dict.fromkeys(names))


def find_nodes(nodes: Mapping[str, Node], names: Iterable[str]) -> list[Node]:
    """Return the nodes with these names, without duplicates. Raises UnknownNodeError."""
    wanted = list_names(names)
    unknown = [name for name in wanted if name not in nodes]
    if unknown:
        shown = clean(str(unknown[0]))
        raise UnknownNodeError(f"unknown node `{shown}`", hint="`gridtui inventory list` shows the names")
    return [nodes[name] for name in wanted]


def list_ancestors(nodes: Mapping[str, Node], name: str) -> set[str]:
    """Return the names of a node's parent, of the parent's parent, and so on."""
    chain = {name}
    parent = nodes[name].parent if name in nodes else None
    while parent and parent in nodes and parent not in chain:  # the inventory may have a cycle
        chain.add(parent)
        parent = nodes[parent].parent
    return chain - {name}


def login_key(node: Node) -> tuple[object, ...]:
    """Return what a connection depends on. Versions of a node with the same key share a connection."""
    return node.name, node.address, node.port, node.user, node.local, node.identity, *sorted(node.ssh_options.items())


@dataclass(frozen=True, slots=True)
class TcpFailure:
    """One of the two usual ways in which a connection to sshd fails: it is refused, or there is no reply."""

    is_refused: bool
    port: int | None = None
    """The refused port, if messages are to name it."""


@dataclass(frozen=True, slots=True)
class Reach:
    """A node's reachability at one moment."""

    time: float
    failed: Layer | None = None
    """The first layer that failed, if any."""
    error: str = ""
    """One sanitised line."""
    method: PingMethod = PingMethod.ICMP
    pending: bool = False
    """The first attempt has not finished yet or, with an `error`, the node cannot be observed."""
    needs_login: bool = False
    """The login waits for a person: a password, a code or a passphrase. The node may be fine."""
    tcp_failure: TcpFailure | None = field(default=None, kw_only=True, repr=False)
    """Private: what `error` says, if it is one of the usual ones."""

    @property
    def up(self) -> bool:
        return self.failed is None and not self.pending


@dataclass(frozen=True, slots=True)
class RoundTrips:
    """Statistics of recent pings. Times are seconds, None before the first reply; loss is in percent."""

    method: PingMethod
    sent: int = 0
    received: int = 0
    last: float | None = None
    """None if the latest ping was lost."""
    min: float | None = None
    avg: float | None = None
    max: float | None = None
    jitter: float | None = None
    """Mean absolute difference of consecutive round trips (as in RFC 3550, without smoothing)."""

    @property
    def loss(self) -> float:
        """The percentage of the pings that got no reply."""
        if not self.sent:
            return 0.0
        lost = self.sent - self.received
        return 100.0 * lost / self.sent


class Obstacle(StrEnum):
    """What has kept a probe from measuring something that the node may well have."""

    SKIPPED = "skipped"
    """The probe is left out because it hung."""
    MALFORMED = "malformed"
    SYSTEMCTL_FAILED = "systemctl-failed"
    NEEDS_ROOT = "needs-root"


@dataclass(frozen=True, slots=True)
class Unsupported:
    """The result of a probe that does not apply to a node, for example because it has no GPU, PSI or sensors.

    Probes return this instead of an error or a zero.
    """

    why: str = ""
    obstacle: Obstacle | None = field(default=None, kw_only=True, repr=False)


@dataclass(frozen=True, slots=True)
class Cost:
    """What it took to collect one sample."""

    node_cpu: float | None = None
    """CPU seconds on the node, including child processes."""
    bytes: int = 0
    seconds: float = 0.0
    """From the request to the last byte of the answer."""


@dataclass(frozen=True, slots=True)
class Sample:
    """The probe results of one node at one moment.

    `parts` maps each probe's name to its value or `Unsupported`. `metrics` is the flat view for rules, selections and
    columns (see `metrics.METRICS`); unknown metrics are absent.
    """

    node: str
    time: float
    boot_id: str = ""
    parts: Mapping[str, Any] = NOTHING
    metrics: Mapping[str, float] = NOTHING
    cost: Cost = Cost()


@dataclass(frozen=True, slots=True)
class Facts:
    """Properties of a node that are read once per connection.

    Text is sanitised. Unknown values are '', 0 or None.
    """

    node: str
    time: float = 0.0
    hostname: str = ""
    os: str = ""
    """`ID` of os-release(5): debian, fedora, ..."""
    os_version: str = ""
    """`VERSION_ID` of os-release(5)."""
    os_name: str = ""
    """`PRETTY_NAME` of os-release(5)."""
    kernel: str = ""
    arch: str = ""
    """`uname -m`."""
    virt: str = ""
    """From `systemd-detect-virt` or system files; 'none' on bare metal, '' if unknown."""
    vendor: str = ""
    product: str = ""
    cpu_model: str = ""
    cpus: int = 0
    """Logical CPUs online, as `nproc --all` counts."""
    cores: int = 0
    sockets: int = 0
    memory: int = 0
    """Bytes (`MemTotal`)."""
    gpus: tuple[str, ...] = ()
    boot_id: str = ""
    capabilities: frozenset[str] = frozenset()
    """For example systemd, podman, docker, bwrap, nft, landlock, tpm, python3, rsync."""
    shell: str = ""
    extra: Mapping[str, str] = NOTHING
    interfaces: tuple[str, ...] = ()
    """`NAME MAC ADDRESS/PREFIX` for each address, first the one that gridtui has logged in to. `-` is unknown."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The value that one object, such as a disk, has for one rule.

    `Sample.parts["readings"]` holds the readings by rule and then by object. It has only the rules whose source has
    answered.
    """

    value: float
    text: str = ""
    """What is wrong, if the value violates the rule."""
    is_removed: bool = field(default=False, kw_only=True, repr=False)
    """Whether the problem is that the object has disappeared."""
    incident: str = field(default="", kw_only=True, repr=False)
    """A word for each part of the damage, such as a failed disk. One that is new raises the alert again."""


class ReasonPhase(StrEnum):
    """What the latest observation says about a problem. The values are stored."""

    PRESENT = "present"
    RECOVERING = "recovering"
    """It is no longer seen, but too few observations confirm that. It is too late to announce the problem."""
    UNMEASURED = "unmeasured"
    """It cannot be measured now, so its end would not be a recovery."""
    REMOVED = "removed"
    """Its object, such as a GPU, has disappeared."""


@dataclass(frozen=True, slots=True)
class Reason:
    """One problem: a violated rule, and the object that violates it."""

    rule: str
    """The rule's name: `reach`, `disk`, `load`, ..."""
    state: State
    text: str
    """One line, such as `/ is 96 % full`."""
    since: float
    value: float | None = None
    soft: bool = False
    """Not yet confirmed by enough samples: shown, but without effect on the state."""
    object: str = ""
    """The unit, mount point, disk, sensor, GPU, container or check; '' if the rule is about the whole node."""
    phase: ReasonPhase = field(default=ReasonPhase.PRESENT, kw_only=True, repr=False)
    """Private."""
    incident: str = field(default="", kw_only=True, repr=False)
    """Private: see `Reading.incident`."""

    @property
    def key(self) -> str:
        """The problem's name on its node, such as `mem` or `disk:/boot`."""
        return join_key(self.rule, self.object)


def join_key(rule: str, object: str) -> str:
    """Return a problem's key: `disk:/boot`, or only the rule if it has no object."""
    return f"{rule}:{object}" if object else rule


def split_key(key: str) -> tuple[str, str]:
    """Split a problem's key into its rule and its object, which may be ''."""
    rule, _, object = key.partition(":")
    return rule, object


class MuteKind(StrEnum):
    """The ways to suppress a node's alerts. Each member says what it suppresses."""

    ACKNOWLEDGED = "acknowledged"
    """The current alert, until it is resolved or gets worse."""
    SILENCED = "silenced"
    """All alerts, for a limited time."""
    MAINTENANCE = "maintenance"
    """Like `gridtui_maintenance`, for a limited time or until ended."""
    ASLEEP = "asleep"
    """Only that the node is down, until it is up again."""
    REBOOTING = "rebooting"
    """Only that the node is down, until it has booted or is overdue."""
    DRAINED = "drained"
    """No alert. It keeps the jobs of a team off the node, and is not among `Fleet.alerts.mutes()`."""
    UNVERIFIED = "unverified"
    """No alert either. It tells a team of a reboot after which nobody has seen the node healthy yet."""


@dataclass(frozen=True, slots=True)
class Mute:
    """An acknowledgement, silence or maintenance of one node. `health.mutes` defines its effect."""

    hush: MuteKind
    """The released name of `kind`."""
    node: str
    since: float
    until: float | None = None
    """Expiry time. With None it lasts until it is removed or, for an acknowledgement, until the alert is resolved."""
    who: str = ""
    why: str = ""
    rules: tuple[tuple[str, State], ...] = ()
    """For an acknowledgement: the problems that it covers (`Reason.key`), and their states.

    A key that names only a rule covers all objects of that rule.
    """
    ended: float | None = None
    """When a user ended it or, for an acknowledgement, when all of `rules` were resolved."""
    place: str = ""
    """Address and port, because another inventory may use the same node name."""
    clock: tuple[str, float] = field(default=("", 0.0), repr=False, compare=False)
    """Private: how the clock was set when these times were taken."""
    is_scheduled: bool = field(default=False, kw_only=True, repr=False, compare=False)
    """Private: whether it is for a reboot that was scheduled on the node, and may be cancelled there."""
    is_cancelled: bool = field(default=False, kw_only=True, repr=False, compare=False)
    """Private: whether that reboot has `ended` without taking place."""
    incidents: tuple[tuple[str, str], ...] = field(default=(), kw_only=True, repr=False)
    """Private: the keys of those acknowledged problems that have a `Reason.incident`, each with that."""
    id: str = field(default="", kw_only=True, repr=False, compare=False)
    """Private: tells it from other mutes on all machines of a team. Empty if `since` still does that."""
    is_shared: bool = field(default=False, kw_only=True, repr=False, compare=False)
    """Private: whether the team's watcher has it."""

    @property
    def kind(self) -> MuteKind:
        return self.hush


@dataclass(frozen=True, slots=True)
class Verdict:
    """A node's health state and its reasons."""

    node: str
    state: State
    since: float
    """When `state` began."""
    layer: Layer | None = None
    """The first layer that failed, when the node is down."""
    reasons: tuple[Reason, ...] = ()
    """Worst first."""
    flapping: bool = False
    maintenance: bool = False
    blamed: str | None = None
    """The parent or controller whose failure makes this node unreachable. A blamed node raises no alert."""
    mute: Mute | None = None
    """The mute in effect. A maintenance mute also sets `maintenance`."""
    acknowledged: frozenset[str] = frozenset()
    """The keys of the acknowledged reasons, while other reasons keep the node's alert active."""
    rebooting: frozenset[str] = field(default=frozenset(), kw_only=True, repr=False)
    """Private: those of `acknowledged` that only a planned reboot covers."""
    tested_keys: frozenset[str] = field(default=frozenset(), kw_only=True, repr=False)
    """Private: the keys of the problems that were looked for although the login has failed, such as `check:wiki`."""

    @property
    def problem_since(self) -> float:
        """When the worst confirmed reason began; without one, `since`."""
        for reason in self.reasons:
            if not reason.soft:  # the worst comes first
                return reason.since
        return self.since

    @property
    def known(self) -> bool:
        """Whether the node has been checked."""
        return self.state is not State.UNKNOWN or bool(self.reasons)

    @property
    def asleep(self) -> bool:
        """Whether the node is down because gridtui has put it to sleep."""
        return self.mute is not None and self.mute.kind is MuteKind.ASLEEP

    @property
    def alert(self) -> bool:
        """Whether the node is unhealthy and neither muted nor blamed."""
        return self.state is not State.OK and not self.maintenance and self.blamed is None and self.mute is None


@dataclass(frozen=True, slots=True)
class Status:
    """A snapshot of one node, for screens and selections."""

    node: Node
    reach: Reach
    trips: RoundTrips
    verdict: Verdict
    sample: Sample | None = None
    facts: Facts | None = None


_NOT_PRINTABLE_ASCII = re.compile(r"[^\x20-\x7e]+")
_MAX_MARKS = 4
"""Combining marks per character: enough for every script, too few to draw over adjacent lines."""
_FILLERS = frozenset("\u115f\u1160\u3164\uffa0")
"""Blank Hangul letters."""
_SKIN_TONES = frozenset(map(chr, range(0x1F3FB, 0x1F400)))
"""Emoji skin tone modifiers."""


def clean(text: str | bytes, limit: int = 4096) -> str:
    """Sanitise untrusted text into one line of at most `limit` characters.

    Bytes are decoded as UTF-8 with replacement. Control, format, surrogate, private and unassigned characters (Unicode
    C*) and line separators become `·`, so no terminal sequence, bidirectional override or newline survives. Variation
    selectors, skin tones and excess combining marks are removed, because terminals disagree on their width. Markup such
    as `[red]` is unchanged: front ends must print the result as plain text.
    """
    if isinstance(text, bytes):
        text = text[: limit * 4].decode("utf-8", "replace")  # a character has at most 4 bytes
    if len(text) > limit:
        text = text[: limit - 1] + "…"
    return _NOT_PRINTABLE_ASCII.sub(_sanitise_match, text)


def _sanitise_match(match: re.Match[str]) -> str:
    """Return what `clean` shows for a run of characters that are not printable ASCII."""
    shown: list[str] = []
    marks = 0  # the number of combining marks, such as accents, on the current character
    if match.start() == 0:
        marks = _MAX_MARKS  # allow no marks at the start of the text, where no character could carry them
    for char in match.group():
        category = unicodedata.category(char)
        if category[0] == "C" or category in ("Zl", "Zp") or char in _FILLERS:  # control, line separator or blank
            shown.append("·")
            marks = 0
        elif category in ("Mn", "Me"):  # a combining mark
            marks += 1
            # Variation selectors choose how the character before them is drawn. Unicode has two blocks of them.
            is_variation_selector = "\ufe00" <= char <= "\ufe0f" or char >= "\U000e0100"
            if marks <= _MAX_MARKS and not is_variation_selector:
                shown.append(char)
        elif char in _SKIN_TONES:
            # After an emoji, a skin tone is dropped. At the start of the run it has no emoji, and becomes a dot.
            if not shown:
                shown.append("·")
        else:
            shown.append(char)
            marks = 0
    return "".join(shown)


def duration(seconds: float) -> str:
    """Format a duration in one or two units: `4 s`, `3 min`, `2 h 5 min`, `12 d 3 h`."""
    whole_seconds = max(0, round(seconds))
    if whole_seconds < 60:
        return f"{whole_seconds} s"

    hours, minutes = divmod(whole_seconds // 60, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h" if hours else f"{days} d"
    if hours:
        return f"{hours} h {minutes} min" if minutes else f"{hours} h"
    return f"{minutes} min"


# Jobs know each GPU by one number. That is usually its index, with two exceptions.
FIRST_SECONDARY_GPU = 500
"""An AMD GPU in a node that also has NVIDIA GPUs has the number 500 + index."""
FIRST_MIG_GPU = 1000
"""A MIG device (a partition of an NVIDIA GPU) has the number 1000 + 100 * index of the GPU + index of the device."""


def name_gpu(number: int) -> str:
    """Return the name that users see for a GPU's number: `2`, `amd0`, or `1:3` for MIG device 3 of GPU 1."""
    if number >= FIRST_MIG_GPU:
        gpu, device = divmod(number - FIRST_MIG_GPU, 100)
        return f"{gpu}:{device}"
    if number >= FIRST_SECONDARY_GPU:
        return f"amd{number - FIRST_SECONDARY_GPU}"
    return str(number)


def size(count: float) -> str:
    """Format bytes with three digits: `512 B`, `1.5 kB`, `12.3 GB` (1 kB = 1024 B, as in `df -h`)."""
    value = float(count)
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if abs(value) < 1000:
            if unit == "B" or abs(value) >= 100:
                return f"{value:.0f} {unit}"
            return f"{value:.1f} {unit}"
        value /= 1024
    return f"{value:.1f} PB"


install_aliases(__name__)
