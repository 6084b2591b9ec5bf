"""Processes that the kernel killed for memory. Formats: proc(5), /proc/vmstat; the kernel's cgroup-v2.rst and cgroup-v1/memory.rst.

Kills by a job's own limit are counted apart: in its cgroup while it runs, and afterwards in the name of an empty directory that
`jobs/sandbox/counts.sh` leaves. In a container, /proc/vmstat is the host's, so cgroups provide the total too.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe

_TOTAL = re.compile(rb"oom_kill (\d{1,15})( container)?$", re.M)
_COUNTER = re.compile(rb"^/sys/fs/cgroup(\S*)/memory\.(events|oom_control):(oom|oom_kill) (\d{1,15})$", re.M)
_RECORD = re.compile(rb"^/tmp/gridtui-oom-\d+/(\S+),(\d{1,9})$", re.M)
_JOB = re.compile(rb".*/(gridtui-[^/]*(?<!\.scope)(?<!\.slice))")


@dataclass(frozen=True, slots=True)
class OomKills:
    """Counters that mostly rise. They fall when a cgroup or /tmp is cleaned up."""

    total: int
    by_jobs: int


def parse(text: bytes) -> OomKills | Unsupported:
    head = _TOTAL.match(text)
    if head is None:
        return Unsupported("the kernel does not count them")
    rows = _COUNTER.findall(text)
    at_limit = {path for path, file, key, _ in rows if key == b"oom" or file == b"oom_control"}
    kills = [(path, file, int(count)) for path, file, key, count in rows if key == b"oom_kill"]
    jobs = {job[1]: count for path, _, count in kills if path in at_limit and (job := _JOB.fullmatch(path))}
    if head[2] and not any(file == b"events" for _, file, _ in kills):  # v1 does not pass counts on to the parent
        return OomKills(sum(count for path, _, count in kills if not _JOB.fullmatch(path)), 0)
    for name, count in _RECORD.findall(text):
        jobs[name] = max(int(count), jobs.get(name, 0))
    total = sum(count for path, _, count in kills if not path) if head[2] else int(head[1])
    return OomKills(total, sum(jobs.values()))


PROBE = Probe("oom", Tier.SLOW, parse, sections=("oom",))
