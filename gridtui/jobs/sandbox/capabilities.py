"""Parse the output of probe.sh, and choose a job's sandbox level."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass

from ...model import clean
from ..model import LIMITS, JobLimits, Sandbox, SandboxLevel

_LEVELS = {level.word: level for level in SandboxLevel}


@dataclass(frozen=True, slots=True)
class SandboxCapabilities:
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
        """None if unknown."""
        enforced = tuple(name for name in LIMITS if name in self.enforced)
        why = "" if enforced == LIMITS else self.unlimited
        return JobLimits(enforced, why, self.engine == "docker") if self.limits else None


def parse_capabilities(text: str) -> SandboxCapabilities:
    """Parse untrusted output, ignoring unknown lines. Never raises."""
    levels: set[SandboxLevel] = set()
    limits = ""
    engine = ""
    unlimited = ""
    enforced: frozenset[str] = frozenset()
    failed: dict[SandboxLevel, str] = {}
    for line in text.splitlines()[:64]:
        if line in _LEVELS:
            levels.add(_LEVELS[line])
        elif match := re.fullmatch(r"limits (scope|tree|ulimit)((?: [a-z]{1,8}){0,8})", line, re.ASCII):
            limits = match[1]
            enforced = frozenset(match[2].split()).intersection(LIMITS)
        elif match := re.fullmatch(r"engine (podman|docker)(?: --cgroups=disabled)?", line, re.ASCII):
            engine = match[1]
        elif line.startswith("unlimited "):
            unlimited = clean(line.removeprefix("unlimited ").strip(), 200)
        elif match := re.fullmatch(r"failed (plain|bwrap|systemd) (.*)", line):
            failed[_LEVELS[match[1]]] = clean(match[2].strip(), 200)
    best = choose_level(Sandbox(), levels)
    lost = max(failed, default=SandboxLevel.PLAIN)
    degraded = ""
    if best is not None and lost > best:
        degraded = f"cannot start the sandbox {lost.word}, jobs get {best.word}: {failed[lost]}"
    elif best is None and SandboxLevel.PLAIN in failed:
        degraded = f"cannot start a job: {failed[SandboxLevel.PLAIN]}"
    return SandboxCapabilities(frozenset(levels), limits, enforced, engine, degraded, unlimited)


def choose_level(sandbox: Sandbox, levels: Collection[SandboxLevel]) -> SandboxLevel | None:
    """Return the strongest level that the job allows, or None. A job gets a container if and only if it has an image."""
    lowest = SandboxLevel.CONTAINER if sandbox.image else sandbox.least
    allowed = [
        level
        for level in levels
        if lowest <= level <= sandbox.most and (sandbox.image or level < SandboxLevel.CONTAINER)
    ]
    return (min if sandbox.weakest else max)(allowed, default=None)
