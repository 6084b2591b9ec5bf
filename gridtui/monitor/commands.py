"""Add to a node's samples what the probe loop cannot measure.

The *probe loop* is the shell script on the node that delivers the samples. Anything slow or privileged runs beside it,
as a *command* in an SSH session of its own: the user's *custom checks*, and gridtui's *queries* for disks, containers,
mounts and pools. This module schedules those commands, and adds their latest results to each sample. It also adds the
faults that only a node's history shows, such as a GPU that has disappeared.

- An *outside* check is a custom check of a URL or port. It runs on this machine, and so also for a ping-only host.
- A sample has *metrics*, which are plain numbers, and *parts*, which are the detailed results by probe. The *slow*
  parts are measured less often, so that many samples in a row share them.
- A *reading* is the value of one rule for one object, such as a disk or a container.
- A *blind spot* is something that a rule should watch but cannot see.
- A *stamp* is a text that changes whenever the circumstances of a query do. The query then runs again at once.
- `Result.hide` returns a result with the same objects, but all marked as not measured. Their problems then stay open.
- `rules.metrics` has a node's rules by name. `rules.find(rule, object)` is None if that rule is off for the object.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import re
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from ..errors import ProbeError, ShellError, SshError
from ..model import CustomCheck, Node, Reading, Sample, State, join_key
from ..model.metrics import CHECK, POOL_METRICS, UPDATE_COUNTS
from .blind_spots import FIND_HANG, find_failed_probes, select_spots, suggest_ignoring
from .boot_memory import BootMemory
from .custom_checks import add_check_readings, build_failed_check, identify_check, run_check, run_without_login
from .gpus import compare_cards, get_gpus, track_idle
from .health import Rule, Rules
from .health.report import RUNNING_UPGRADE, BlindSpot
from .probes import commands, filesystems, unfinished
from .probes import reboot as reboot_probe
from .probes.commands import Result
from .probes.faults import NETWORK_TYPES
from .probes.oom import OomKills
from .probes.packages import Packages
from .probes.pools import Pool, PoolKind, PoolList
from .probes.probe import SKIPPED, find_maxima
from .probes.queries import Home, Queries
from .probes.sampler import SampleMetrics, SampleParts
from .reboots import MAX_REBOOTS, RETENTION, Reboot, identify_boot
from .top_processes import find_top, needs_top_process

if TYPE_CHECKING:
    from ..ssh import Connection
    from ..ssh import Pool as SshPool

INTERVAL = 60.0
"""Seconds between runs of a command without an interval of its own, in a monitor."""
RETRY_INTERVAL = 3.0
"""Seconds after which a monitor repeats an outside check that has begun to fail, at most `MAX_RETRIES` times."""
MAX_RETRIES = 2
FAILING_INTERVAL = 15.0
"""Most seconds between the requests after that. An acknowledgement that misses a repair would hide the next failure."""
SETTLING_TIME = 10.0
"""Seconds after an action for which failed containers are read every `RETRY_INTERVAL`."""
DORMANT_INTERVAL = 1800.0
"""Seconds between questions to a Docker without a socket. It is asked at once when the socket appears."""
UPDATES_INTERVAL = 6 * 3600.0
"""Seconds between counts of the pending updates."""
DATA_MOUNTS_INTERVAL = 86400.0
"""Seconds between lists of the data file systems. The node is asked at once when its mount points change."""
OOM_WINDOW = 600.0
"""Seconds for which a kill for lack of memory is a problem."""
SUDO_PAUSE = 86400.0
"""Seconds before a refused sudo is tried again, because nodes log each refusal. A change of sudoers ends the pause."""
MAX_RUNNING = 4
"""Commands that run at once on one node: sshd allows ten sessions by default."""
_CRON_TOLERANCE = 0.95
"""The fraction of its interval after which a command is due in a check, which cron may start a little early."""
_REFUSED_PROGRAM = re.compile(rb"^@refused (gridtui-visibility|smartctl|docker|podman|stat|zpool|dmsetup|cat)$", re.M)
"""Matches the line by which a query says that sudo has refused a program."""

_QUERIES = {
    "disks": ("smart.state", 1800.0),
    "containers": ("containers.failed", None),
    "mounts": ("mounts.state", None),
}
"""The rule and the interval of each query, by its name in `probes.commands`. That name is the command's id."""

# The ids of the other built-in commands.
_SHUTDOWN = "shutdown"
"""Finds out whether the node was shut down cleanly before this boot."""
_REBOOT = "reboot"
"""Finds out whether a new kernel or an updated package needs a reboot."""
_DATA_MOUNTS = "data mounts"
"""Lists the file systems that should be back after a boot, and finds those that this boot has lost."""
_RERUNS = "reruns"
"""Finds out whether the units that failed before this boot have run again."""
_TOP = "top"
"""Finds the process that causes an alert for memory or load."""
_SPACE = "space"
"""Measures, as root, the file systems that the login may not read."""
_POOLS = "pools"
"""Reads the space and the health of storage pools."""
_UPDATES = "updates"
"""Counts the pending updates."""

_Readings = dict[str, dict[str, Reading]]
"""Readings by rule and object."""


@dataclass(frozen=True, slots=True)
class _Command:
    """One command that should run on a node."""

    id: str
    """The key of its result. It changes when a custom check is edited, so that the check runs at once."""
    rule: str = ""
    """The rule that it measures, if any."""
    interval: float | None = None
    """Seconds between its runs. With None, it runs in each check, and every `INTERVAL` in a monitor."""
    check: CustomCheck | None = None
    stamp: str = ""
    """Changes with what a query can see, so that it runs at once."""
    points: tuple[str, ...] = ()
    """The mount points that `_SPACE` is asked for."""
    pools: PoolList | None = None
    """The node's pools, for `_POOLS` and `_DATA_MOUNTS`."""
    needs_login: bool = True
    """False for an outside check, and for a command that can never run. Pass those to `run_without_login`."""
    limits: tuple[Rule, ...] = ()
    """The rules for the values of a custom check, such as its response time."""


class NodeCommands:
    """The commands of one node, with their latest results. `gridtui check` stores them between runs.

    For each sample, call `extend`. Then call `take_due`, and `run` each command that it returns.
    """

    def __init__(self, stored: object = None) -> None:
        """`stored` is an earlier result of `to_json`."""
        self._memory = BootMemory.from_json(stored) if stored else BootMemory()
        self._commands: list[_Command] = []
        self._running: set[str] = set()
        """The ids of the commands that were taken and have not ended."""
        self._outside_due_before = 0.0
        self._action_time = -math.inf
        """When somebody has last changed something on the node."""
        self._failures = Counter[str]()
        """How often each outside check has failed in a row, by its id."""
        self._recovered_at: dict[str, float | None] = {}
        """When each outside check that has ever failed was fine again, by its id; None while it fails."""
        self._outdated: set[str] = set()
        """The ids of the running outside checks whose results will not count, because they began during an outage."""
        self._expired: dict[str, Result] = {}
        """Results that are no longer shown. They are kept until the commands have run again, for comparison."""
        self._slots = asyncio.Semaphore(MAX_RUNNING)
        self._parts: dict[str, Any] = {}
        """The slow parts with all additions. They replace those of each sample."""
        self._metrics: dict[str, float] = {}
        """The metrics that are added to each sample."""
        self._source_parts: object = None
        self._source_rules: object = None
        """The slow parts and the rules from which `_parts` and `_metrics` were built."""
        self.home: Home | None = None
        """The mount of the login's home directory; None while it is unknown."""

    def to_json(self) -> dict[str, Any]:
        """Return what is remembered about the node, including the expired results that are not replaced yet."""
        memory = self._memory
        if self._expired:
            memory = replace(memory, results=self._expired | memory.results)
        return memory.to_json()

    def expire(self) -> None:
        """Make all commands due again. Their stored results then only serve for comparison."""
        self._expired = self._expired | self._memory.results
        self._memory.results = {}
        self._outside_due_before = 0.0  # the clock may have been set back
        self._invalidate()

    def expire_query(self, rule: str) -> None:
        """Make the query of a rule due again, if it has one of `_QUERIES`. Its problems stay until it has run."""
        for name, (measured_rule, _) in _QUERIES.items():
            if measured_rule == rule and name in self._memory.results:
                self._expired[name] = self._memory.results.pop(name)
                self._invalidate()

    def forget_removed(self, problems: Container[str]) -> None:
        """Stop expecting the GPUs and file systems with these problem keys, such as `mounts.state:/data`."""
        known = self._memory.gpus
        self._memory.gpus = {key: title for key, title in known.items() if join_key("gpu.state", key) not in problems}
        mounts = self._memory.mounts
        mounts.forget({name for name in mounts.lost if join_key("mounts.state", name) in problems})
        self._invalidate()

    def forget_outage(self, *, keep_answers: bool = False) -> None:
        """Make the outside checks due again, because the node is back. Their failures were only part of its outage.

        With `keep_answers`, the results stay in which the node has answered.
        """
        for command in self._commands:
            result = self._memory.results.get(command.id)
            is_kept = keep_answers and result and result.has_reached_node
            if command.needs_login or is_kept:
                continue
            self._memory.results.pop(command.id, None)
            del self._failures[command.id]
            if command.id in self._running:
                self._outdated.add(command.id)
        self._invalidate()

    def repeat_outside_checks(self, older_than: float) -> None:
        """Make those outside checks due that have last run before a time. Their results stay until they have run."""
        self._outside_due_before = older_than

    def recheck_containers(self, now: float) -> None:
        """Read the containers after an action, and again for some seconds while one of them has a problem.

        Just after its stop, a container that kept crashing looks as if it were between two runs.
        """
        self._action_time = now
        self.expire_query("containers.failed")

    def _invalidate(self) -> None:
        """Make the next `extend` build its additions again."""
        self._source_parts = None
        self._source_rules = None

    # ---- extending samples ----

    def extend(self, sample: Sample, rules: Rules) -> None:
        """Add the latest results to a sample, in place.

        They become metrics, and parts such as `readings`, `top`, `idle`, `pending` and `blind_spots`.
        """
        # `parts.slow` has the slow parts, and `metrics.eager` is the dictionary behind the metrics.
        parts = sample.parts
        metrics = sample.metrics
        if type(parts) is not SampleParts or type(metrics) is not SampleMetrics or not metrics.eager:
            return  # the sample is not from the probe loop, or has no values

        # Building the additions is costly, so they are reused while the slow parts and the rules are the same objects.
        old_metrics = self._metrics
        if parts.slow is not self._source_parts or rules is not self._source_rules:
            self._source_parts = parts.slow
            self._source_rules = rules
            self._rebuild(sample, parts.slow, rules)

        # `gridtui check` extends a sample twice: before and after its commands. Remove what the first call has added.
        if parts.slow.get("readings"):  # only `extend` adds this part
            for name in old_metrics:
                metrics.eager.pop(name, None)
        parts.slow = self._parts
        metrics.eager.update(self._metrics)

    def build_sample(self, node: str, rules: Rules, now: float) -> Sample:
        """Return a sample for a ping-only host, which has only the latest results of its checks.

        For such a host, this takes the place of `extend`.
        """
        if rules is not self._source_rules:
            self._source_rules = rules
            self._commands = _plan_checks(rules)
            self._drop_unneeded_results()
            readings: _Readings = {}
            metrics: dict[str, float] = {}
            self._add_results(Queries().home, readings, metrics, spots=[])
            self._metrics = find_maxima(readings) | metrics
            self._parts = {
                "readings": readings,
                "queried_at": self._find_oldest_run(default=now),
                "check_times": self._list_check_times(),
                "pending": self._is_result_missing(rules),
            }
        return Sample(node, now, parts=self._parts, metrics=self._metrics)

    def has_reached_node(self, since: float = 0.0) -> bool:
        """Whether the node has answered the latest run of an outside check, and that run began at `since` or later."""
        return any(result.has_reached_node and result.time >= since for result in self._memory.results.values())

    def explain_silence(self, error: str) -> str:
        """Return why a ping-only host is down: `error`, and why an outside check has not reached it either."""
        for command in self._commands:
            result = self._memory.results.get(command.id)
            if command.check and command.check.target and result and not result.has_reached_node:
                reading = result.readings.get(command.check.name)
                if reading and reading.value in (State.CRITICAL, State.UNKNOWN):
                    return f"{error}; {reading.text}"
        return error

    def _rebuild(self, sample: Sample, slow: Mapping[str, Any], rules: Rules) -> None:
        """Decide which commands the node needs, and build `_parts` and `_metrics` from `slow` and their results."""
        self._follow_boots(sample)
        queries = self._follow_queries(slow.get("queries"))
        # The steps below add to these two. `_add_private_mounts` and `_add_results` do so in place.
        spots = list(find_failed_probes(slow, queries.failed, rules))
        metrics: dict[str, float] = {}

        private_points: tuple[str, ...] = ()
        if queries.mounts:  # the node sends this list only if it has left some file system unmeasured
            slow, private_points = self._add_private_mounts(slow, queries.mounts, rules, spots)
            # Compute the metrics of the file systems again, now with those that root has measured.
            systems = slow["filesystems"]
            metrics |= filesystems.metrics(systems if isinstance(systems, tuple) else ())

        self._commands = _plan_queries(queries, private_points, rules)
        self._commands += _plan_pool_query(slow.get("pools"), queries, rules)
        packages = slow.get("packages")
        if isinstance(packages, Packages):
            self._commands += self._plan_update_count(packages, rules)
            metrics |= self._read_update_metrics(packages, rules)
            if packages.is_upgrading:
                spots.append(RUNNING_UPGRADE)
        self._commands += self._plan_data_mounts(queries, slow, rules)
        self._commands += self._plan_other_commands(rules)
        slow = self._add_reboot_signs(slow, metrics)
        self._drop_unneeded_results()

        readings = self._read_faults(sample, slow, queries)
        self._track_failed_units(slow)
        self._add_results(queries.home, readings, metrics, spots)
        pools = self._add_pools(slow, readings, metrics)
        self._add_lost_mounts(sample, slow, readings)

        self._metrics = find_maxima(readings) | metrics  # a rule's metric is the value of its worst object
        self._parts = {
            **slow,
            "pool_details": pools,
            "readings": readings,
            "queried_at": self._find_oldest_run(default=sample.time),
            "check_times": self._list_check_times(),
            "idle": self._memory.idle,
            "reboots": self._memory.reboots,
            "awaited_units": self._memory.awaited_units,
            "top": self._get_top_processes(),
            "pending": self._is_result_missing(rules),
            "blind_spots": select_spots(spots, sample.node, rules) if spots else (),
        }

    def _follow_boots(self, sample: Sample) -> None:
        """Start a new memory if the node has rebooted, and forget old reboots."""
        known_boot = self._memory.boot_id
        boot = identify_boot(sample)
        # An id is `BOOT_ID`, or `BOOT_ID START_TIME` in a container. It is shorter or empty if a part was not measured.
        # So the node has rebooted only if neither id begins with the other. Otherwise the longer id is kept.
        if boot.startswith(known_boot):
            self._memory.boot_id = boot
        elif not known_boot.startswith(boot):
            self._start_boot(boot)
        self._memory.note_seen(sample)

        reboots = self._memory.reboots
        self._memory.reboots = tuple(reboot for reboot in reboots if sample.time - reboot.noticed < RETENTION)

    def _start_boot(self, boot_id: str) -> None:
        """Begin a new memory after a reboot.

        It keeps what a reboot does not repair: the known GPUs and mounts, the earlier reboots, failed units and
        containers, and the defects of disks.
        """
        old = self._memory
        containers = (self._expired | old.results).get("containers")
        self._expired = {}
        self._memory = BootMemory(
            boot_id,
            gpus=old.gpus,
            reboots=old.reboots,
            has_rebooted=True,
            # A boot that ended before it was listed counts as unseen.
            previous_seen_at=old.previous_seen_at if old.has_rebooted else old.seen_at,
            awaited_units=tuple({*old.failed_units, *old.awaited_units}),
            defects=old.defects,
            mounts=old.mounts.start_boot(boot_id),
        )
        if containers:  # a failed container stays a problem until it is seen again
            self._memory.results["containers"] = containers.hide()

    def _follow_queries(self, part: object) -> Queries:
        """Return the sample's part `queries`, which says what the node needs; an empty one if it was not measured.

        This also sets `home`, and forgets the refusals of sudo if the stamp has changed.
        """
        if isinstance(part, Queries):
            queries = part
            self.home = queries.home
        else:
            queries = Queries()
            self.home = None

        if self._memory.stamp != queries.stamp:  # sudo may be allowed now
            self._memory.stamp = queries.stamp
            self._memory.refused = {}
        return queries

    def _add_private_mounts(
        self, slow: Mapping[str, Any], mounts: bytes, rules: Rules, spots: list[BlindSpot]
    ) -> tuple[Mapping[str, Any], tuple[str, ...]]:
        """Handle the file systems in the list `mounts` that the login could not measure.

        Returns the slow parts, with those file systems added that root has measured, and the mount points that root
        should measure. A file system that is too risky to measure is added to `spots`.
        """
        # If the sample was extended before, its part `filesystems` already includes root's results. The part
        # `filesystems.own` then has what the login has measured itself.
        own_part = slow.get("filesystems.own", slow.get("filesystems"))
        systems = own_part if isinstance(own_part, tuple) else ()
        measured_by_root = self._memory.results.get(_SPACE, Result()).readings

        private_points = []
        for point, line in filesystems.find_unmeasured(mounts, systems).items():
            if line.startswith(filesystems.RISKY):  # the node has not even tried to measure it
                text = f"{point} is not watched: it is below a mount that can hang"
                fix = "mount it elsewhere, or " + suggest_ignoring("disk", point)
                spots.append(BlindSpot("disk", point, text, fix))
            elif rules.find("disk", point):
                private_points.append(point)
                if point in measured_by_root:
                    raw_numbers = measured_by_root[point].text
                    systems += filesystems.parse_one(line, raw_numbers)

        # Without any file system, the part stays what it was, such as `Unsupported`.
        parts = {**slow, "filesystems.own": own_part, "filesystems": systems or own_part}
        return parts, tuple(private_points)

    # ---- choosing commands ----

    def _plan_update_count(self, packages: Packages, rules: Rules) -> list[_Command]:
        """Return the command that counts pending updates; nothing if the node does not need it."""
        if not _counts_updates(packages, rules):
            return []
        stamp = f"{packages.stamp} {packages.has_old_lists}"
        last_result = self._memory.results.get(_UPDATES)
        is_upgrading = packages.broken is None  # broken packages are not listed while dpkg runs
        if last_result and is_upgrading:
            stamp = last_result.stamp  # an upgrade would change the stamp all the time
        return [_Command(_UPDATES, interval=UPDATES_INTERVAL, stamp=stamp)]

    def _plan_data_mounts(self, queries: Queries, slow: Mapping[str, Any], rules: Rules) -> list[_Command]:
        """Return the command that lists the data file systems; nothing if the node has never had any."""
        pools = slow.get("pools")
        if not queries.stamp or not isinstance(pools, PoolList):  # one of these two probes was not measured
            return []
        history = self._memory.mounts
        is_needed = queries.points or pools.pools or history.present or history.lost
        if not is_needed or "mounts.state" not in rules.metrics:
            return []

        # A pool can have many mounts of one device, such as the subvolumes of btrfs.
        circumstances = (queries.points, pools.pools, queries.table_length if pools.pools else b"")
        stamp = hashlib.sha256(repr(circumstances).encode()).hexdigest()[:16]
        last_result = self._memory.results.get(_DATA_MOUNTS)
        has_failed = last_result is not None and not last_result.is_measured
        # A lost file system may return in a way that the stamp does not show, for example as an automount.
        interval = None if has_failed or history.lost else DATA_MOUNTS_INTERVAL
        return [_Command(_DATA_MOUNTS, interval=interval, stamp=stamp, pools=pools)]

    def _plan_other_commands(self, rules: Rules) -> list[_Command]:
        """Return the custom checks, and the commands that follow a reboot."""
        planned = _plan_checks(rules)
        if self._memory.has_rebooted:
            planned.append(_Command(_SHUTDOWN))
        if self._memory.awaited_units:
            planned.append(_Command(_RERUNS))
        return planned

    def _add_reboot_signs(self, slow: Mapping[str, Any], metrics: dict[str, float]) -> Mapping[str, Any]:
        """Plan the query about a needed reboot, if the probe asks for it. Return `slow` with its latest result."""
        probed = slow.get("reboot")
        if not isinstance(probed, reboot_probe.Reboot) or not probed.stamp:
            return slow
        from . import reboot_query

        packages = slow.get("packages")
        stamp = f"{probed.stamp} {packages.stamp}" if isinstance(packages, Packages) else probed.stamp
        self._commands.append(_Command(_REBOOT, interval=reboot_query.INTERVAL, stamp=stamp))
        completed = reboot_query.complete(probed, self._memory.results.get(_REBOOT))
        metrics |= reboot_probe.metrics(completed)
        return {**slow, "reboot": completed}

    def _drop_unneeded_results(self) -> None:
        """Forget the results of commands that are no longer planned, and the expired ones once all are replaced."""
        results = self._memory.results
        planned_ids = {command.id for command in self._commands}
        for command_id in results.keys() - planned_ids - {_TOP}:  # `_TOP` is never planned; `take_due` handles it
            del results[command_id]
        if planned_ids.issubset(results):
            self._expired = {}

    # ---- readings ----

    def _read_update_metrics(self, packages: Packages, rules: Rules) -> dict[str, float]:
        """Return the latest counts of pending updates, and `updates.unknown` if a rule needs it."""
        metrics: dict[str, float] = {}
        last_result = self._memory.results.get(_UPDATES)
        if last_result and _counts_updates(packages, rules):
            metrics |= last_result.values
        if "updates.unknown" in rules.metrics:
            metrics["updates.unknown"] = float(_is_count_unknown(packages, last_result, rules))
        return metrics

    def _read_faults(self, sample: Sample, slow: Mapping[str, Any], queries: Queries) -> _Readings:
        """Return the readings that come from the probe loop, compared with the node's history. Updates that history."""
        readings: _Readings = {}
        for part in (slow.get("faults"), slow.get("restarts")):
            if isinstance(part, dict):  # these two probes deliver readings, unless they have failed
                readings |= part

        could_list_mounts = "fs.readonly" in readings
        if could_list_mounts:
            readings["fs.readonly"] = self._find_turned_read_only(readings["fs.readonly"])
            is_need_known = bool(queries.stamp)  # the stamp is empty if the part `queries` was not measured
            if is_need_known and "mounts" not in queries.needed:
                readings["mounts.state"] = {}  # there is no mount to query, so none has a problem

        kills = slow.get("oom")
        if isinstance(kills, OomKills):
            readings["oom.kills"] = {"": self._count_kills(kills, sample.time)}  # "" is the node as a whole

        memory = self._memory
        gpus = get_gpus(slow)
        has_looked_for_gpus = slow.get("gpus") not in (None, SKIPPED)
        if gpus or (memory.gpus and has_looked_for_gpus):
            readings["gpu.state"] = compare_cards(memory.gpus, gpus)
            measured_at = slow["taken"]["gpus"]  # the part `taken` says when each slow probe last ran
            memory.idle = track_idle(memory.idle, gpus, now=measured_at)
        return readings

    def _find_turned_read_only(self, readings: Mapping[str, Reading]) -> dict[str, Reading]:
        """Return the readings of `fs.readonly`, with the value 1 for each file system that has turned read-only.

        A reading has a text if its file system is read-only now. That is a fault only if it was writable in this boot.
        So this also remembers which file systems have been writable.
        """
        was_writable = set(self._memory.writable)
        self._memory.writable = []
        result = {}
        for point, reading in readings.items():
            is_read_only = bool(reading.text)
            if point in was_writable or not is_read_only:
                self._memory.writable.append(point)
            if point in was_writable and is_read_only:
                reading = replace(reading, value=1.0)
            result[point] = reading
        return result

    def _count_kills(self, counters: OomKills, now: float) -> Reading:
        """Return how many processes the kernel has killed for lack of memory within `OOM_WINDOW`.

        `counters` are totals, which this compares with the remembered ones and then remembers. A job that has hit its
        own limit does not count. Nor do kills before the first sample, whose time is unknown.
        """
        memory = self._memory
        old_total, old_by_jobs = memory.oom or (counters.total, counters.by_jobs)
        new_by_jobs = max(0, counters.by_jobs - old_by_jobs)
        new_kills = counters.total - old_total - new_by_jobs

        # The node reads `by_jobs` after `total`. A job that is killed in between is only in `by_jobs`, which makes
        # `new_kills` negative. Add that kill to the remembered total, or the next sample would count it as new.
        total = counters.total
        if new_by_jobs and new_kills < 0:
            total += abs(new_kills)
        memory.oom = (total, counters.by_jobs)

        # `min` is for a kill that lies in the future, because the clock was set back.
        memory.kills = [(min(when, now), count) for when, count in memory.kills if now - when < OOM_WINDOW]
        if new_kills > 0:
            memory.kills.append((now, new_kills))

        recent_kills = sum(count for _, count in memory.kills)
        noun = "process" if recent_kills == 1 else "processes"
        return Reading(float(recent_kills), f"out of memory: the kernel killed {recent_kills} {noun}")

    def _track_failed_units(self, slow: Mapping[str, Any]) -> None:
        """Remember the failed systemd units, because systemd forgets them at a reboot.

        A unit that has failed and is now running again stays in the list, because that run may fail too.
        """
        failed = slow.get("units")
        running = slow.get("unfinished")
        if isinstance(failed, tuple) and isinstance(running, tuple):
            failed_names = {unit.name for unit in failed}
            running_again = set(running).intersection(self._memory.failed_units)
            self._memory.failed_units = tuple(failed_names | running_again)

    def _add_results(self, home: Home, readings: _Readings, metrics: dict[str, float], spots: list[BlindSpot]) -> None:
        """Add the latest result of each planned command to `readings`, `metrics` and `spots`.

        `home` is the network mount with the login's home directory. While it hangs, no command can run. Custom checks
        are then UNKNOWN, and the mount itself is reported.
        """
        for command in self._commands:
            result = self._memory.results.get(command.id)
            if command.check:
                if home.hangs and command.needs_login:
                    result = build_failed_check(command.check, f"cannot run: {home.point} hangs")
                add_check_readings(command.check, result, readings)
                if result:
                    metrics |= result.values
            elif result:
                spots += result.blind_spots
                # The result of `_SPACE` has already become a part of `filesystems`.
                if result.is_measured and command.rule and command.id != _SPACE:
                    readings[command.rule] = dict(result.readings)

        if home.hangs:  # no command can run, so the query for mounts cannot report this
            reading = Reading(float(State.CRITICAL), f"{home.point} hangs: no reply from {home.source}")
            readings.setdefault("mounts.state", {})[home.point] = reading

    def _add_pools(self, slow: Mapping[str, Any], readings: _Readings, metrics: dict[str, float]) -> tuple[Pool, ...]:
        """Add the storage pools to `readings` and `metrics`, and return them with their figures."""
        listed = slow.get("pools")
        if not isinstance(listed, PoolList) or not listed.pools:
            return ()
        from . import pools

        systems = slow.get("filesystems")
        if not isinstance(systems, tuple):
            systems = ()
        queried = self._memory.results.get(_POOLS)
        details = pools.measure_pools(listed, queried, systems)
        metrics |= pools.compute_metrics(details)
        raid_states = pools.refine_raid_states(readings.get("raid.state", {}), details, queried or Result())
        if raid_states:
            readings["raid.state"] = raid_states
        if "pool.state" in readings:
            readings["pool.state"] = pools.mark_incidents(readings["pool.state"], queried or Result())
        return details

    def _add_lost_mounts(self, sample: Sample, slow: Mapping[str, Any], readings: _Readings) -> None:
        """Add the file systems that a boot has lost to the readings of `mounts.state`, and update their history."""
        if "mounts.state" not in readings:
            return
        history = self._memory.mounts
        # A missing entry of fstab is reported already, and that problem must end when the entry is removed.
        history.forget(readings["mounts.state"])
        losses = history.describe_losses()

        result = self._memory.results.get(_DATA_MOUNTS)
        stamps = [command.stamp for command in self._commands if command.id == _DATA_MOUNTS]
        if result and result.is_measured and result.stamp in stamps:
            clock_offset = sample.metrics.get("clock", 0.0)
            history.seen_at = slow["taken"]["queries"] + clock_offset  # `taken` says when each slow probe last ran
        else:
            losses = dict.fromkeys(losses, commands.UNMEASURED)  # a known problem stays, and none is new
        readings["mounts.state"] = history.mark_incidents(readings["mounts.state"] | losses)

    def _find_oldest_run(self, default: float) -> float:
        """Return the time of the oldest result of the commands that have no interval of their own."""
        results = self._memory.results
        frequent_ids = [command.id for command in self._commands if not command.interval]
        times = [results[command_id].time for command_id in frequent_ids if command_id in results]
        return min(times, default=default)

    def _list_check_times(self) -> dict[str, float]:
        """Return when each custom check with an interval of its own has last run, by name."""
        times = {}
        for command in self._commands:
            result = self._memory.results.get(command.id)
            if command.check and command.interval and result and result.time:
                times[command.check.name] = result.time
        return times

    def _get_top_processes(self) -> dict[str, str]:
        """Return the description of the top process for `mem` and `cpu`; empty if no alert has asked for them."""
        result = self._memory.results.get(_TOP)
        if result is None:
            return {}
        return {resource: reading.text for resource, reading in result.readings.items()}

    def _is_result_missing(self, rules: Rules) -> bool:
        """Whether a command that the rules depend on has not run yet, or has not run since its stamp changed."""
        for command in self._commands:
            if command.id == _UPDATES and UPDATE_COUNTS.isdisjoint(rules.metrics):
                continue  # the count is only for display
            result = self._memory.results.get(command.id)
            if result is None or result.stamp != command.stamp:
                return True
        return False

    # ---- running commands ----

    def take_due(self, sample: Sample, rules: Rules, direct: bool = False) -> list[_Command]:
        """Return the commands that are due, and mark them as running. The caller must now `run` them.

        `direct` is for one run of `gridtui check` instead of a monitor. An outside check, and a command without an
        interval, is then always due.
        """
        results = self._memory.results
        wanted = self._commands
        if self.home and self.home.hangs:  # each session would hang too, and stay
            wanted = [command for command in wanted if not command.needs_login]
        elif needs_top_process(sample, rules):
            wanted = [*wanted, _Command(_TOP)]
        else:
            results.pop(_TOP, None)  # the next alert must not name an old process

        due = []
        for command in wanted:
            last = results.get(command.id)
            interval = self._choose_interval(command, last, direct)
            is_fresh = last and last.stamp == command.stamp and 0 <= sample.time - last.time < interval
            if not is_fresh and command.id not in self._running:
                self._running.add(command.id)
                due.append(command)
        return due

    def _choose_interval(self, command: _Command, last: Result | None, direct: bool) -> float:
        """Return the seconds for which the `last` result of a command stands."""
        if last and not command.needs_login and last.time < self._outside_due_before:
            return 0
        if direct:
            return _CRON_TOLERANCE * (command.interval or 0) if command.needs_login else 0
        if command.id == "containers" and last and last.readings and abs(last.time - self._action_time) < SETTLING_TIME:
            return RETRY_INTERVAL
        interval = command.interval or INTERVAL
        return min(interval, self._find_retry_interval(command, last)) if last else interval

    def _find_retry_interval(self, command: _Command, last: Result) -> float:
        """Return the seconds after which a monitor repeats an outside check that fails, or has failed; else infinity.

        Several samples in a row confirm a problem, and its end. They must not all rest on one request.
        """
        if _is_failed_request(command, last):
            is_new = self._failures[command.id] <= MAX_RETRIES
            return RETRY_INTERVAL if is_new else FAILING_INTERVAL
        recovered_at = self._recovered_at.get(command.id)
        if recovered_at is None:
            return math.inf
        # A service may crash again soon after its restart. So wait no longer than it has been fine.
        return max(RETRY_INTERVAL, last.time - recovered_at)

    async def run(self, command: _Command, connection: Connection, sample: Sample, sudo: bool) -> None:
        """Run a command from `take_due` and store its result, unless the connection ends. `sudo` allows `sudo -n`."""
        previous = self._memory.results.get(command.id) or self._expired.get(command.id) or Result()
        try:
            async with self._slots:
                if command.check:
                    result = await run_check(command.check, connection)
                elif command.id == _SHUTDOWN:
                    await self._record_reboot(connection, sample, sudo)
                    result = Result()
                elif command.id == _DATA_MOUNTS and command.pools:
                    result = await self._list_data_mounts(connection, _name_pools(command.pools), sudo)
                elif command.id == _RERUNS:
                    await self._follow_reruns(connection, sample)
                    result = Result()
                elif command.id == _UPDATES:
                    result = await _count_updates(connection)
                elif command.id == _REBOOT:
                    from .reboot_query import ask

                    result = await ask(connection)
                elif command.id == _TOP:
                    result = await find_top(connection)
                else:
                    result = await self._query(command, connection, previous, sample, sudo)
        except SshError:
            return
        finally:
            self._running.discard(command.id)
        self._memory.results[command.id] = replace(result, time=sample.time, stamp=command.stamp)
        self._invalidate()

    async def run_without_login(self, command: _Command, node: Node, pool: SshPool, sample: Sample) -> None:
        """Run a command from `take_due` that needs no login, and store its result.

        These all run at once. If they took turns, those that hang would add up their timeouts.
        """
        assert command.check
        try:
            result = await run_without_login(command.check, node, pool)
        finally:
            self._running.discard(command.id)
        if command.id in self._outdated:
            self._outdated.remove(command.id)
            return
        self._count_request(command, result, sample.time)
        self._memory.results[command.id] = replace(result, time=sample.time)
        self._invalidate()

    def _count_request(self, command: _Command, result: Result, now: float) -> None:
        """Note for `_find_retry_interval` whether an outside check has failed or recovered."""
        if _is_failed_request(command, result):
            self._failures[command.id] += 1
            self._recovered_at[command.id] = None
            return
        del self._failures[command.id]
        stored = self._expired.get(command.id)
        had_failed_before_start = stored is not None and _is_failed_request(command, stored)
        if command.id in self._recovered_at or had_failed_before_start:
            first_success = self._recovered_at.get(command.id)
            # `min` is for a clock that was set back.
            self._recovered_at[command.id] = now if first_success is None else min(first_success, now)

    def give_up(self, command: _Command) -> None:
        """Record that `gridtui check` had no time left for a command. It stays due.

        A custom check becomes UNKNOWN, and a query leaves blind spots. The other commands leave no trace.
        """
        results = self._memory.results
        if command.check:
            results[command.id] = build_failed_check(command.check, "did not finish within --max-runtime")
        elif command.rule:
            previous = results.get(command.id) or Result()
            spots = _describe_failed_query(command, "did not finish within --max-runtime", "raise --max-runtime")
            results[command.id] = previous.hide(*spots)
        self._invalidate()

    async def _record_reboot(self, connection: Connection, sample: Sample, sudo: bool) -> None:
        """Ask the node how its previous boots ended, and add the current one to the remembered reboots."""
        from .shutdown import read_shutdowns

        memory = self._memory
        boot_id = memory.boot_id
        booted = sample.time - sample.metrics.get("uptime", 0.0)
        shutdowns = await read_shutdowns(connection, sudo, memory.previous_seen_at)
        reboot = Reboot(
            sample.node,
            boot_id,
            booted,
            sample.time,
            shutdowns.are_clean,
            boots=shutdowns.number,
            counted_since=memory.previous_seen_at,
        )
        reboots = (*memory.reboots, reboot)
        memory.reboots = reboots[-MAX_REBOOTS:]
        memory.has_rebooted = False

    async def _list_data_mounts(self, connection: Connection, pools: Iterable[str], sudo: bool) -> Result:
        """Update the history of the node's mounts. After a boot, ask which of the lost ones were unmounted before."""
        from .data_mounts import read_data_mounts, read_unmounts

        history = self._memory.mounts
        mounts = await read_data_mounts(connection, pools)
        if mounts is None:
            text = "data file systems are not watched across boots: they cannot be listed"
            return Result().hide(BlindSpot("mounts.state", object="", text=text, fix=FIND_HANG))

        history.observe(mounts)
        if history.unobserved_since is not None:
            points = await read_unmounts(connection, history.list_lost_points(), history.unobserved_since, sudo)
            history.forget_unmounted(points)
        return Result()

    async def _follow_reruns(self, connection: Connection, sample: Sample) -> None:
        """Ask which of the units that failed before the reboot still wait for their timer, and forget the others."""
        memory = self._memory
        with suppress(ShellError):
            script = unfinished.build_query(memory.awaited_units)
            reply = await connection.run(commands.SHELL, input=script, timeout=10, limit=commands.LIMIT)
            memory.awaited_units = unfinished.parse_awaited(reply.stdout, sample.metrics.get("uptime", 0.0))

    async def _query(
        self, command: _Command, connection: Connection, previous: Result, sample: Sample, sudo: bool
    ) -> Result:
        """Run one of `_QUERIES`, `_SPACE` or `_POOLS`. If it fails, the objects of `previous` become unmeasured.

        This also remembers the programs that sudo refuses, and does not try sudo for them again within `SUDO_PAUSE`.
        """
        refused = self._memory.refused
        paused_programs = [program for program, when in refused.items() if 0 <= sample.time - when < SUDO_PAUSE]
        # `NETWORK_TYPES` tells the query `mounts` which types of file systems to test. The other queries ignore it.
        arguments = command.pools.list_queried_kinds() if command.pools else [NETWORK_TYPES]
        script = commands.build_input(command.id, *arguments, sudo=sudo, refused=paused_programs)

        output = None
        with suppress(ShellError):
            reply = await connection.run(commands.SHELL, input=script, timeout=2 * INTERVAL, limit=commands.LIMIT)
            if not reply.truncated:
                output = commands.strip_noise(reply.stdout)  # None if the script has not run
        for program in _REFUSED_PROGRAM.findall(output or b""):
            refused[program.decode()] = sample.time

        if command.pools:
            from .probes import pool_reports

            return pool_reports.parse(output, command.pools, previous, sudo)
        if output is None:
            spots = _describe_failed_query(command, "failed", FIND_HANG)
            return previous.hide(*spots)
        if command.id == "disks":
            return commands.parse_disks(output, previous, self._memory.defects, sample.time)
        if command.id == "containers":
            clock_offset = sample.metrics.get("clock", 0.0)
            node_time = sample.time + clock_offset
            return commands.parse_containers(output, previous, node_time, sample.metrics.get("uptime", math.inf))
        if command.points:  # `_SPACE`
            return commands.parse_space(output, command.points)
        return commands.parse_mounts(output)


def _is_failed_request(command: _Command, result: Result) -> bool:
    """Whether an outside check has not found its service fine. That includes its response time and certificate."""
    check = command.check
    if check is None or check.target is None:
        return False
    if result.values.get(f"{CHECK}.{check.name}") != State.OK:
        return True
    for rule in command.limits:
        value = result.values.get(rule.metric)
        thresholds = filter(None, (rule.warn, rule.crit))
        # A value within the margin would not end a problem.
        if value is not None and not all(threshold.clears(value, rule.clear) for threshold in thresholds):
            return True
    return False


def _plan_checks(rules: Rules) -> list[_Command]:
    """Return a command for each custom check."""
    planned = []
    for check in rules.checks:
        needs_login = not (check.target or check.problem or check.find_obstacle(rules.ping_only))
        prefix = f"{CHECK}.{check.name}."
        limits = tuple(rule for metric, rule in rules.metrics.items() if metric.startswith(prefix))
        command_id = identify_check(check)
        planned.append(_Command(command_id, CHECK, check.interval, check, needs_login=needs_login, limits=limits))
    return planned


# ---- queries ----


def _plan_queries(queries: Queries, private_points: tuple[str, ...], rules: Rules) -> list[_Command]:
    """Return the queries that the node needs and that have a rule. `private_points` are mounts that need root."""
    stamp = f"{queries.stamp} {rules.sudo}"
    planned = []
    for name, (rule, interval) in _QUERIES.items():
        if name not in queries.needed or rule not in rules.metrics:
            continue
        if name == "containers" and queries.is_dormant:  # its only engine is a Docker that does not run
            planned.append(_Command(name, rule, DORMANT_INTERVAL, stamp=f"{stamp} dormant"))
        else:
            planned.append(_Command(name, rule, interval, stamp=stamp))
    if private_points:
        planned.append(_Command(_SPACE, rule="disk", stamp=f"{stamp} {private_points}", points=private_points))
    return planned


def _plan_pool_query(listed: object, queries: Queries, rules: Rules) -> list[_Command]:
    """Return the query for the pools in the part `listed`; nothing if none needs it, or if their rules are off."""
    if not isinstance(listed, PoolList) or POOL_METRICS.isdisjoint(rules.metrics):
        return []
    names = [pool.name for pool in listed.list_queried()]
    if not names and not listed.has_zfs_fuse:
        return []
    return [_Command(_POOLS, rule="pool.state", stamp=f"{queries.stamp} {rules.sudo} {names}", pools=listed)]


def _name_pools(listed: PoolList) -> tuple[str, ...]:
    """Return the pools that may have no mount of their own, such as those with the disks of virtual machines."""
    return tuple(pool.name for pool in listed.pools if pool.kind is not PoolKind.BTRFS)


def _describe_failed_query(command: _Command, why: str, fix: str) -> list[BlindSpot]:
    """Return the blind spots that a failed query leaves: one for each of its mount points, or one for its rule."""
    consequence = f"not watched: the query {why}"
    if command.points:
        return [BlindSpot(command.rule, point, f"{point} is {consequence}", fix) for point in command.points]
    # The id is a plural, as in "disks are not watched: the query failed".
    return [BlindSpot(command.rule, object="", text=f"{command.id} are {consequence}", fix=fix)]


# ---- updates ----


def _counts_updates(packages: Packages, rules: Rules) -> bool:
    """Whether a node's pending updates are counted. That needs package lists, which have an age."""
    return rules.counts_updates and packages.age is not None


def _is_count_unknown(packages: Packages, counted: Result | None, rules: Rules) -> bool:
    """Whether a threshold on the number of updates would pass only because they could not all be counted.

    `counted` is the result of the last count; None before the first.
    """
    if packages.age is None:  # the node has no package lists
        return True
    if counted is None or packages.has_old_lists:  # the count is on its way, or the rule `updates.age` warns
        return False
    needed_counts = UPDATE_COUNTS.intersection(rules.metrics)
    return "updates.unknown" in counted.values or not needed_counts.issubset(counted.values)


async def _count_updates(connection: Connection) -> Result:
    """Count the node's pending updates. The result has no values if that fails."""
    from .probes import updates

    try:
        script = updates.build_count_input()
        reply = await connection.run(updates.COMMAND, input=script, timeout=3 * INTERVAL, limit=commands.LIMIT)
        pending = updates.parse_updates(updates.split_sections(reply.stdout))
        return Result(values=pending.count())
    except ProbeError, ShellError:
        return Result()
