"""Start requests for tests, and a minimal launcher without a sandbox."""

from __future__ import annotations

import itertools
from typing import Any

from gridtui.jobs.model import AttemptKey, JobId, Needs, SandboxLevel, Spec, StartRequest
from gridtui.jobs.sandbox import build_launcher

QUEUE = "0123abcd"

LAUNCHER = """\
launch() { cd "$work" && echo began >"$job/began" && exec setsid /bin/sh "$job/cmd" </dev/null; }
signal() { [ "$pid" ] && kill -s "$1" -- "-$pid" 2>/dev/null; }
weight() { printf '%s\\n' "$1" >>"$job/box.weights"; }
freeze() { signal STOP; }
thaw() { signal CONT; }
usage() { :; }
oom() { return 1; }
began() { [ -s "$job/began" ]; }
sweep() { signal KILL; }
"""

_numbers = itertools.count(1)


def build_request(
    command: str = "true", *, key: AttemptKey | None = None, item: str = "", index: int | None = None, **values: Any
) -> StartRequest:
    """Return a request with a unique key. It reserves nothing by default, since this machine may have one CPU."""
    spec = Spec(command, **{"needs": Needs(cpus=0), **values})
    return StartRequest(key or AttemptKey(QUEUE, JobId(next(_numbers), index), 1), spec, item=item, node="here")


def plain_launcher(request: StartRequest) -> str:
    """Return the real launcher. It finds a job's processes by `unit`, and parallel tests use the same keys."""
    return f"unit=$unit-$$\n{build_launcher(request, SandboxLevel.PLAIN)}"
