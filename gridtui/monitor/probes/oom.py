"""Processes that the kernel has killed for lack of memory.

A job of gridtui that exceeds its own memory limit is no problem of the node, so such kills are counted apart. While the
job runs, they are counted in its cgroup. Afterwards they are in the name of an empty directory that
`jobs/sandbox/counts.sh` leaves. In a container, /proc/vmstat is the host's, so cgroups also provide the total.

Formats: proc(5), /proc/vmstat; the kernel's cgroup-v2.rst and cgroup-v1/memory.rst.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe

_TOTAL = re.compile(rb"oom_kill (?P<count>\d{1,15})(?P<container> container)?$", re.M)
# Such as `/sys/fs/cgroup/user.slice/memory.events:oom_kill 2`. The file is `events` in cgroup v2, `oom_control` in v1.
_COUNTER = re.compile(rb"^/sys/fs/cgroup(\S*)/memory\.(events|oom_control):(oom|oom_kill) (\d{1,15})$", re.M)
# The name and the kills of a job that has ended.
_RECORD = re.compile(rb"^/tmp/gridtui-oom-\d+/(\S+),(\d{1,9})$", re.M)
# The cgroup of a job. The group is its name.
_JOB = re.compile(rb".*/(gridtui-[^/]*(?<!\.scope)(?<!\.slice))")


@dataclass(frozen=True, slots=True)
class OomKills:
    """The number of killed processes. These counters mostly rise, but they fall when a cgroup or /tmp is cleaned up."""

    total: int
    by_jobs: int
    """Those that were killed because a job had reached its own limit."""


def parse(text: bytes) -> OomKills | Unsupported:
    """Parse the kernel's total, followed by the counters of cgroups and the records of jobs that have ended.

    The first line is `oom_kill COUNT`. In a container it ends in ` container`, and the count is that of the host.
    A cgroup has two counters: `oom_kill` for its killed processes, and `oom` for how often it has hit its own limit.
    """
    head = _TOTAL.match(text)
    if head is None:
        return Unsupported("the kernel does not count them")

    kills: list[tuple[bytes, int]] = []  # the path of a cgroup, and its count
    reached_limit = set()
    is_cgroup_v2 = False
    for path, file, counter, count in _COUNTER.findall(text):
        # The node lists only counters above 0, so a line for `oom` means that the cgroup has reached its limit.
        # cgroup v1 (the file `oom_control`) has no such counter. There, we assume that each listed cgroup has done so.
        if counter == b"oom" or file == b"oom_control":
            reached_limit.add(path)
        if counter == b"oom_kill":
            kills.append((path, int(count)))
            is_cgroup_v2 |= file == b"events"

    if not head["container"]:
        total = int(head["count"])
    elif is_cgroup_v2:
        # The container's own cgroup, whose path is empty, includes all below it.
        total = sum(count for path, count in kills if not path)
    else:
        # A container with cgroup v1, where a parent does not include its children's kills. So add up all cgroups but
        # those of jobs. This total has no kills of jobs, so `by_jobs` is 0.
        return OomKills(total=sum(count for path, count in kills if not _JOB.fullmatch(path)), by_jobs=0)

    kills_at_limit = [(path, count) for path, count in kills if path in reached_limit]
    return OomKills(total, _count_job_kills(kills_at_limit, text))


def _count_job_kills(kills_at_limit: list[tuple[bytes, int]], text: bytes) -> int:
    """Add up the kills in the cgroups of running jobs and in the records in `text`. A job may be in both.

    `kills_at_limit` has the path and the kills of each cgroup that has reached its own limit.
    """
    by_job = {}
    for path, count in kills_at_limit:
        if job := _JOB.fullmatch(path):
            by_job[job[1]] = count
    for name, count in _RECORD.findall(text):
        by_job[name] = max(int(count), by_job.get(name, 0))
    return sum(by_job.values())


PROBE = Probe("oom", Tier.SLOW, parse, sections=("oom",))
