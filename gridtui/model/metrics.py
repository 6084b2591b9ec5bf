"""Name, unit and meaning of every metric, shared by probes, rules, columns and selections.

A resource's bare name (`mem`) is its usage in percent, from 0 to 100. Other values use SI units.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal

Unit = Literal["%", "B", "B/s", "s", "°C", "W", "1/s", ""]


@dataclass(frozen=True, slots=True)
class Metric:
    """A number that gridtui measures on nodes, such as `mem.free`."""

    name: str
    unit: Unit
    """'' for a plain number."""
    text: str


_ALL = (
    Metric("cpu", "%", "CPU in use, all cores"),
    Metric("cpu.user", "%", "CPU in user code, nice included"),
    Metric("cpu.system", "%", "CPU in the kernel, interrupts included"),
    Metric("cpu.iowait", "%", "CPU idle while waiting for I/O"),
    Metric("cpu.steal", "%", "CPU taken by the hypervisor"),
    Metric("cpu.core", "%", "CPU in use, busiest core"),
    Metric("load", "", "load average over 1 minute"),
    Metric("load5", "", "load average over 5 minutes"),
    Metric("load15", "", "load average over 15 minutes"),
    Metric("load.cpu", "", "load average over 1 minute, per logical CPU"),
    Metric("mem", "%", "memory in use"),
    Metric("mem.total", "B", "memory"),
    Metric("mem.free", "B", "available memory (MemAvailable)"),
    Metric("mem.unused", "B", "unused memory, not counting caches (MemFree)"),
    Metric("mem.used", "B", "memory in use"),
    Metric("swap", "%", "swap in use"),
    Metric("swap.total", "B", "swap"),
    Metric("swap.free", "B", "swap not in use"),
    Metric("swap.used", "B", "swap in use"),
    Metric("psi.cpu", "%", "time that some task waited for CPU, 10 s average"),
    Metric("psi.mem", "%", "time that some task waited for memory, 10 s average"),
    Metric("psi.io", "%", "time that some task waited for I/O, 10 s average"),
    Metric("psi.mem.full", "%", "time that all tasks waited for memory, 10 s average"),
    Metric("psi.io.full", "%", "time that all tasks waited for I/O, 10 s average"),
    Metric("disk", "%", "space in use on the fullest local file system"),
    Metric("disk.free", "B", "free space on the fullest local file system"),
    Metric("disk.inodes", "%", "inodes in use, worst local file system"),
    Metric("disk.read", "B/s", "read from local disks"),
    Metric("disk.write", "B/s", "written to local disks"),
    Metric("disk.busy", "%", "time in I/O, busiest local disk"),
    Metric("pool", "%", "space in use in the fullest ZFS, LVM thin or btrfs pool"),
    Metric("pool.meta", "%", "room for metadata in use, worst LVM thin or btrfs pool"),
    Metric("pool.state", "", "worst pool: 0 fine, 1 with errors or unreadable, 2 has lost data or stopped writing"),
    Metric("net.rx", "B/s", "received from the network"),
    Metric("net.tx", "B/s", "sent to the network"),
    Metric("net.errors", "1/s", "network errors and drops"),
    Metric("temp", "°C", "hottest sensor"),
    Metric("battery", "%", "battery charge"),
    Metric("battery.on", "", "1 when running on battery"),
    Metric("uptime", "s", "time since boot"),
    Metric("clock", "s", "clock of the node minus clock of the controller"),
    Metric("users", "", "logged-in users"),
    Metric("users.idle", "s", "idle time of the least idle user"),
    Metric("units.failed", "", "failed systemd units"),
    Metric("units.restarts", "", "most automatic restarts of a service that restarted within 5 minutes"),
    Metric("fs.readonly", "", "1 when a file system has turned read-only"),
    Metric("fs.errors", "", "most errors that an ext4 or btrfs file system has recorded"),
    Metric("raid.state", "", "worst RAID or pool: 0 fine, 1 rebuilding, 2 degraded"),
    Metric("smart.state", "", "worst disk: 0 fine, 1 worn or with bad sectors, 2 failing"),
    Metric("mounts.state", "", "worst mount: 0 fine, 1 missing but marked nofail, 2 missing or hung"),
    Metric("containers.failed", "", "1 when a container is unhealthy, restarting or crashed"),
    Metric("oom.kills", "", "processes killed for memory within 10 minutes"),
    Metric("power.undervoltage", "", "1 when a Raspberry Pi reports under-voltage"),
    Metric("reboot", "", "1 when a reboot is required"),
    Metric("updates", "", "pending package updates, held ones included"),
    Metric("updates.security", "", "pending security updates"),
    Metric("updates.age", "s", "age of the package lists"),
    Metric("updates.unknown", "", "1 if a threshold's updates cannot be counted"),
    Metric("packages.broken", "", "packages that dpkg has left unconfigured, or 1 after a failed upgrade"),
    Metric("ids.age", "s", "time since the node's intrusion detection last reported"),
    Metric("ids.bans", "", "addresses that are banned for failed logins"),
    Metric("ids.failed_logins", "", "failed logins within an hour"),
    Metric("ids.changed", "", "files that differ from the baseline"),
    Metric("ids.changed.age", "s", "time since files were last compared with the baseline"),
    Metric("posture.score", "", "posture score, from 0 to 100"),
    Metric("posture.high", "", "posture findings of high severity"),
    Metric("posture.drift", "", "regressions since the previous posture report"),
    Metric("procs", "", "processes and threads"),
    Metric("procs.running", "", "runnable processes and threads"),
    Metric("gpu", "%", "busiest GPU"),
    Metric("gpu.count", "", "GPUs"),
    Metric("gpu.mem", "B", "memory of the largest GPU"),
    Metric("gpu.mem.free", "B", "most memory free on one GPU"),
    Metric("gpu.mem.used", "%", "memory in use, fullest GPU"),
    Metric("gpu.temp", "°C", "hottest GPU"),
    Metric("gpu.state", "", "worst GPU: 0 fine, 1 slowed by heat or unusable, 2 broken or gone"),
    Metric("gpu.power", "W", "power of all GPUs"),
    Metric("rtt", "s", "last round trip"),
    Metric("rtt.min", "s", "shortest recent round trip"),
    Metric("rtt.avg", "s", "mean of the recent round trips"),
    Metric("rtt.max", "s", "longest recent round trip"),
    Metric("jitter", "s", "mean difference of consecutive round trips"),
    Metric("loss", "%", "recent packet loss"),
)

DRIFT = "posture.drift"
"""The metric that counts the regressions in a node's latest security report."""

CHECK = "check"
"""The name of the rule for custom checks.

Their metrics are `check.NAME` (the exit status) and `check.NAME.LABEL` (performance data).
"""
CERTIFICATE_DAYS = "cert_days"
"""The label under which a URL check reports the days until its certificate expires."""


def is_check_time(name: str) -> bool:
    """Whether a metric is the response time of a custom check, such as `check.wiki.time`."""
    if not name.endswith(".time"):
        return False
    parts = name.split(".")
    return len(parts) == 3 and parts[0] == CHECK


class _MetricTable(Mapping[str, Metric]):
    """The metrics by name. It lists only the built-in ones, but a look-up also finds any `check.NAME`."""

    _built_in = MappingProxyType({metric.name: metric for metric in _ALL})

    def __getitem__(self, name: str) -> Metric:
        # `str` is needed because `name` may be a key from the user's YAML, which can also be a number.
        if str(name).startswith(f"{CHECK}."):
            return Metric(name, unit="s" if is_check_time(name) else "", text=name)
        return self._built_in[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._built_in)

    def __len__(self) -> int:
        return len(self._built_in)


METRICS: Mapping[str, Metric] = MappingProxyType(_MetricTable())
"""All metrics by name, in documentation order."""

UPDATE_COUNTS = frozenset({"updates", "updates.security"})
"""The metrics that count updates. That takes seconds, so `check` measures them only for a threshold or a selection."""

REBOOT_TIMEOUT = 600.0
"""Seconds after which a reboot is overdue, as in Ansible."""
SETTLE_AFTER_BOOT = 120.0
"""Seconds that services get to become healthy after a boot: the default of the playbook's `reboot_settle_seconds`."""
MAX_LISTS_AGE = 7 * 86400.0
"""Seconds after which package lists are old. Debian and Red Hat publish security updates on most days."""

POOL_METRICS = frozenset({"pool", "pool.meta", "pool.state"})
"""The metrics of storage pools."""

YIELD_TO_LABELS = frozenset({*UPDATE_COUNTS, *POOL_METRICS, "updates.age", "updates.unknown", "packages.broken"})
"""Metrics whose names labels may use too, because earlier releases allowed that. In a selection, the label wins."""

FROM_COMMANDS = ("smart.", "mounts.", "containers.", "pool", "updates", f"{CHECK}.")
"""Prefixes of the metrics that need a command of their own, beside the sample."""

MEASURED_BY_MONITOR: frozenset[str] = frozenset({"rtt", "rtt.min", "rtt.avg", "rtt.max", "jitter", "loss"})
"""Metrics that come from pings and need no login. All others come from probes."""
