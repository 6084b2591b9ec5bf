"""Parse the output of probe.sh, and choose a job's sandbox level.

The probe tests on a node which levels work. From the weakest to the strongest, they are plain, bwrap, systemd and
container.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from ...model import clean
from ..model import LIMITS, JobLimits, Sandbox, SandboxLevel

_LEVELS = {level.word: level for level in SandboxLevel}
_MAX_LINES = 64
_LIMITS_LINE = re.compile(r"limits (scope|tree|ulimit)((?: [a-z]{1,8}){0,8})", re.ASCII)
"""Matches `limits scope cpu memory tasks`."""
_ENGINE_LINE = re.compile(r"engine (podman|docker)(?: --cgroups=disabled)?", re.ASCII)
_FAILED_LINE = re.compile(r"failed (plain|bwrap|systemd) (.*)")


@dataclass(frozen=True, slots=True)
class SandboxCapabilities:
    """The sandbox levels that work on a node, and how it enforces the limits of jobs."""

    levels: frozenset[SandboxLevel] = frozenset()
    limits: str = ""
    """`scope` (a systemd cgroup), `tree` (our own cgroup) or `ulimit`; empty if unknown."""
    enforced: frozenset[str] = frozenset()
    """Which of `memory`, `tasks` and `cpu` the kernel limits for a whole job, at levels below systemd."""
    engine: str = ""
    """`podman` or `docker`."""
    degraded: str = ""
    """Why jobs get a weaker sandbox than is installed; otherwise empty."""
    unlimited: str = ""
    """Why `enforced` is incomplete, and the fix."""

    @property
    def job_limits(self) -> JobLimits | None:
        """The limits that the node enforces for a job, or None if that is unknown."""
        if not self.limits:
            return None
        enforced = tuple(name for name in LIMITS if name in self.enforced)
        reason = "" if enforced == LIMITS else self.unlimited
        return JobLimits(enforced, why=reason, has_docker=self.engine == "docker")


def parse_capabilities(text: str) -> SandboxCapabilities:
    """Parse the untrusted output of the probe, ignoring unknown lines. Never raises.

    The known lines are:

        bwrap                     a level that works
        limits scope cpu memory   how limits are enforced, and on which resources
        engine podman             the container engine
        unlimited REASON          why a resource is not limited
        failed systemd REASON     a level that is installed, but does not start
    """
    levels: set[SandboxLevel] = set()
    limits = ""
    engine = ""
    unlimited = ""
    enforced: frozenset[str] = frozenset()
    failed: dict[SandboxLevel, str] = {}
    for line in text.splitlines()[:_MAX_LINES]:
        if line in _LEVELS:
            levels.add(_LEVELS[line])
        elif match := _LIMITS_LINE.fullmatch(line):
            limits = match[1]
            enforced = frozenset(match[2].split()).intersection(LIMITS)
        elif match := _ENGINE_LINE.fullmatch(line):
            engine = match[1]
        elif line.startswith("unlimited "):
            unlimited = clean(line.removeprefix("unlimited ").strip(), 200)
        elif match := _FAILED_LINE.fullmatch(line):
            failed[_LEVELS[match[1]]] = clean(match[2].strip(), 200)

    degraded = _explain_degradation(levels, failed)
    return SandboxCapabilities(frozenset(levels), limits, enforced, engine, degraded, unlimited)


def _explain_degradation(working: Collection[SandboxLevel], failed: Mapping[SandboxLevel, str]) -> str:
    """Say why jobs get a weaker level than is installed, or return "". `failed` has the reason of each failure."""
    best = choose_level(Sandbox(), working)  # what a job gets that has no wishes for its sandbox
    if best is None:
        if SandboxLevel.PLAIN in failed:
            return f"cannot start a job: {failed[SandboxLevel.PLAIN]}"
        return ""

    strongest_failed = max(failed, default=SandboxLevel.PLAIN)
    if strongest_failed > best:
        return f"cannot start the sandbox {strongest_failed.word}, jobs get {best.word}: {failed[strongest_failed]}"
    return ""


def choose_level(sandbox: Sandbox, levels: Collection[SandboxLevel]) -> SandboxLevel | None:
    """Return the strongest of these levels that the job allows, or the weakest if it asks for that.

    The job allows the levels from `sandbox.least` to `sandbox.most`. It gets a container if and only if it has an
    image. Returns None if no level fits.
    """
    if sandbox.image:
        candidates = [level for level in levels if level >= SandboxLevel.CONTAINER]
    else:
        candidates = [level for level in levels if sandbox.least <= level < SandboxLevel.CONTAINER]
    allowed = [level for level in candidates if level <= sandbox.most]

    if sandbox.weakest:
        return min(allowed, default=None)
    return max(allowed, default=None)
