"""Leave out the nodes that lack something that a job needs, before the job is submitted.

The candidates are the nodes that the job's selection may match. A node that does not answer in time stays one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ...errors import SshError, UsageError
from ...jobs.model import Spec, get_checkout, get_keep
from ...jobs.spec.submission import Submission
from ...model import Node, clean
from ...model.engines import SSH_ENGINE
from .. import output

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ssh import Connection, Pool

_TIMEOUT = 3.0
"""Seconds to wait for a node."""
_POLL_INTERVAL = 0.1
_STARTS_IN_ENVIRONMENT = re.compile(r"\s*(?:(?:source|\.)\s+)?(?P<environment>[\w.][\w./-]*)/bin/[\w.-]+(?![^\s;&|])")
"""Matches `.venv/bin/python train.py` and `source .venv/bin/activate && …`, but no absolute path."""
_KEEP_PROBLEMS = {
    "multiplexer": ("neither tmux nor screen is installed", "apt-get install -y tmux"),
    "logout": ("logind kills processes at logout", "loginctl enable-linger LOGIN"),
}
"""The problem and its fix for each answer of can_keep.sh."""


async def narrow_nodes(fleet: FleetCore, submission: Submission) -> Submission:
    """Return the submission without the nodes on which it would fail at once. Raises UsageError if none remains."""
    spec = submission.spec
    if fleet.jobs.engine_for(spec) != SSH_ENGINE:
        return submission
    if get_keep(spec):
        spec = await _require_kept_shell(fleet, spec)
    elif submission.count > 1 and not submission.after:  # a job that it waits for may create the environment
        spec = await _require_environment(fleet, spec)
    return replace(submission, spec=spec)


async def _require_kept_shell(fleet: FleetCore, spec: Spec) -> Spec:
    """Leave out the nodes that cannot keep a shell."""
    from ...jobs.runner.installer import build_keep_test

    answers = await _ask_candidates(fleet, spec, build_keep_test())
    unfit = [name for name, answer in answers.items() if answer in _KEEP_PROBLEMS]
    problems = []
    for answer, (problem, fix) in _KEEP_PROBLEMS.items():
        nodes = fleet.fold([name for name in unfit if answers[name] == answer])
        if nodes:
            problems.append(f"{problem} on {nodes}; fix: gridtui exec --sudo -w {shlex.quote(nodes)} -- {fix}")
    if not problems:
        return spec
    if len(unfit) == len(answers):
        raise UsageError(clean("cannot keep the shell: " + "; ".join(problems)))
    output.note(clean("leaving out nodes that cannot keep a shell: " + "; ".join(problems)))
    return _exclude(fleet, spec, unfit)


async def _require_environment(fleet: FleetCore, spec: Spec) -> Spec:
    """If a sweep's command begins with a program of an environment, leave out the nodes that do not have that."""
    name = await asyncio.to_thread(_find_environment, spec)
    if not name:
        return spec
    test = await asyncio.to_thread(_build_environment_test, spec, name, fleet.job_system.queues.own.id)
    answers = await _ask_candidates(fleet, spec, test)
    lacking = [node for node, answer in answers.items() if answer == "lacking"]
    if not lacking:
        return spec

    problem = f"the project has no {name} on {fleet.fold(lacking)}"
    example = f"gridtui run -w {shlex.quote(lacking[0])} -- python3 -m venv {name}"
    fix = f"fix: create it there, as in {example}; or let `uv run` install the packages"
    if len(lacking) == len(answers):
        raise UsageError(clean(f"cannot start the sweep: {problem}"), hint=clean(fix))
    output.note(clean(f"{problem}, so the sweep does not run there; {fix}"))
    return _exclude(fleet, spec, lacking)


def _find_environment(spec: Spec) -> str:
    """Return the directory, such as `.venv`, that a job's command needs at its start and finds only in a workspace.

    Return "" if there is none.
    """
    from ..._base.store.filesystem import network_type
    from ...jobs.staging.ignore import is_sent

    match = _STARTS_IN_ENVIRONMENT.match(spec.command)
    project = os.path.realpath(spec.project)
    if not match or not is_sent(project) or network_type(Path(project)):
        return ""
    name = os.path.normpath(match["environment"])
    return "" if _may_be_sent(spec, os.path.normpath(f"{project}/{name}")) else name


def _build_environment_test(spec: Spec, name: str, queue: str) -> str:
    """Return a command that prints `lacking` unless the node has the environment `name` for the jobs of this queue."""
    from ...jobs.runner.installer import build_environment_test
    from ...jobs.workspaces.record import hash_path

    project = os.path.realpath(spec.project)
    root = get_checkout(spec).root or project
    path = os.path.normpath(f"{project}/{name}")
    sandboxed_path = os.path.normpath(f"/project/{os.path.relpath(path, root)}")
    return build_environment_test(f"{queue}.{hash_path(root)}", path, sandboxed_path)


def _may_be_sent(spec: Spec, path: str) -> bool:
    """Whether the job may get the programs of the local directory `path`. An environment is never sent."""
    from ...jobs.staging.ignore import is_environment

    if os.path.exists(f"{path}/bin") and not is_environment(path):
        return True
    # An input or a data set appears in the job's folder under another path than here.
    names = [job_input.name for job_input in spec.inputs] + [os.path.basename(data) for data in spec.data]
    return any(Path(path).is_relative_to(os.path.join(os.path.realpath(spec.project), name)) for name in names)


async def _ask_candidates(fleet: FleetCore, spec: Spec, command: str) -> dict[str, str]:
    """Run a command on the job's candidates, and return what each has printed. Without an answer, that is ""."""
    from ...jobs.dispatch.routing import accepts_engine, find_candidates

    async def ask(pool: Pool, node: Node) -> str:
        login = replace(node, job_user=spec.user or node.job_user).for_jobs()
        with contextlib.suppress(SshError, TimeoutError):
            connection = await _connect(pool, login)
            done = await connection.run(command, timeout=_TIMEOUT)
            return clean(done.stdout.strip(), 20)
        return ""

    selected = [fleet.nodes[name] for name in find_candidates(fleet.job_view, spec.where)]
    nodes = [node for node in selected if accepts_engine(node, SSH_ENGINE) and not node.ping_only]
    async with fleet.access.hold_connections() as pool:
        answers = await asyncio.gather(*(ask(pool, node) for node in nodes))
    return {node.name: answer for node, answer in zip(nodes, answers, strict=True)}


async def _connect(pool: Pool, login: Node) -> Connection:
    """Log in within `_TIMEOUT`, not counting the time for typing a passphrase. Raises SshError or TimeoutError."""
    connecting = asyncio.create_task(pool.connect(login))
    waited = 0.0
    try:
        while not connecting.done() and waited < _TIMEOUT:
            await asyncio.wait({connecting}, timeout=_POLL_INTERVAL)
            if not pool.waits_for_user(login):
                waited += _POLL_INTERVAL
        if not connecting.done():
            raise TimeoutError
        return connecting.result()
    finally:
        connecting.cancel()


def _exclude(fleet: FleetCore, spec: Spec, names: Sequence[str]) -> Spec:
    """Return the specification with a selection that leaves out these nodes."""
    selected = spec.where.strip() or "*"
    return replace(spec, where=f"({selected}) ! ({fleet.fold(names)})")
