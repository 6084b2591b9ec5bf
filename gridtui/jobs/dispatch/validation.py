"""Reject at submission what can never run. Jobs for `ssh` are checked without loading an engine."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import pairwise
from shlex import quote
from typing import TYPE_CHECKING

from ..._base.cancellation import time_limit
from ...errors import EngineError, SshError, UsageError
from ...model import clean
from ...model.engines import features_of, is_scheduler
from ..model import (
    FUNCTION_OUTPUTS,
    AttemptKey,
    JobId,
    Spec,
    StartRequest,
    Verification,
    uses_terminal,
    uses_workspace,
    with_absolute_paths,
)
from ..spec.headers import find_schedulers
from ..spec.submission import Submission, check_licences
from .routing import SCHEDULERS, EngineRouter, accepts_engine, find_candidates, find_owners

if TYPE_CHECKING:
    from ..view import JobView
    from .engine_set import EngineSet

ENGINE_TIMEOUT = 15.0
"""Seconds that each engine gets for all submissions of one call."""


async def validate_submissions(
    submissions: Sequence[Submission],
    fleet: JobView,
    open_engines: Callable[[], EngineSet],
    on_warning: Callable[[str], None],
) -> list[Submission]:
    """Return the submissions as they are to be stored. Raises UsageError or SelectionError."""
    router = EngineRouter(fleet)
    submissions = [
        other.for_engine(router.engine_for(other.spec), on_warning) if other.sbatch else other for other in submissions
    ]
    for where in dict.fromkeys(other.spec.where for other in submissions):  # thousands of jobs may share one selection
        if where.strip():
            fleet.select(where)
    if any(other.spec.notify for other in submissions):
        from ...monitor.notify import Outbox

        Outbox(fleet.settings.notify).require_services()
    valid = []
    owners = cache(partial(find_owners, fleet))
    samples: dict[str, dict[object, Submission]] = {}
    for submission in submissions:
        engine = router.engine_for(submission.spec)
        spec = _validate(submission, fleet, engine)
        features = features_of(engine)
        if spec.engine_options and not features.takes_options:
            raise UsageError(
                f"invalid engine option {clean(min(spec.engine_options), 60)}: the engine {engine} has no options",
                hint="remove it, or choose another engine with --engine",
            )
        if spec.checkpoints and not features.saves_checkpoints:
            raise UsageError(f"cannot save checkpoints with the engine {engine}", hint="use --engine ssh")
        if spec.verify:
            _check_verification(spec, spec.verify, engine, owners(spec.where))
        if spec.has_ranks:
            _check_ranks(spec, engine, fleet)
            spec = replace(spec, sandbox=replace(spec.sandbox, network=True))
        needs_ssh = uses_workspace(spec) or spec.user or spec.secrets or spec.secret_files
        if needs_ssh or spec.engine_options or spec.verify or spec.has_ranks or engine in SCHEDULERS:
            spec = replace(spec, engine=engine)  # a dispatcher with other settings must not bypass the scheduler
        valid.append(replace(submission, spec=spec))
        if is_scheduler(engine):
            samples.setdefault(engine, {}).setdefault(_describe_requirements(spec), valid[-1])
    for engine, distinct in samples.items():
        async with open_engines() as engines:
            loaded = engines.get(engine)
            try:
                async with time_limit(ENGINE_TIMEOUT):
                    for submission in distinct.values():
                        rejection = await loaded.validate(_build_request(submission, engine, fleet))
                        if rejection:
                            raise rejection
            except (SshError, EngineError, TimeoutError) as error:
                on_warning(f"cannot check the job with {engine}, queuing it anyway: {str(error) or 'timed out'}")
    return valid


def _check_options(submission: Submission, spec: Spec, engine: str) -> None:
    for_workspace = {"--data": spec.data, "--fresh": spec.fresh, "--delete": spec.delete}
    for_one_node = {"--user": spec.user, "--tty": uses_terminal(spec)}
    for option, value in (for_workspace | for_one_node | {"--secret": spec.secrets or spec.secret_files}).items():
        if value and is_scheduler(engine):
            raise UsageError(f"cannot use {option} with the engine {engine}", hint="use --engine ssh")
        if value and option in for_workspace and not uses_workspace(spec):
            raise UsageError(f"cannot use {option} without a project", hint="use gridtui run in a project's folder")
        if value and option in for_one_node and spec.has_ranks:
            raise UsageError(f"cannot combine {option} with --nodes or --mpi")
    for path in spec.data:
        if f"{os.path.realpath(spec.project)}/".startswith(os.path.join(os.path.realpath(path), "")):
            raise UsageError(f"invalid data {clean(path, 200)}: the job runs in it", hint="name a subfolder")
        if not (os.path.exists(path) or submission.after or submission.follows):
            raise UsageError(f"the data {clean(path, 200)} does not exist")


def _check_ranks(spec: Spec, engine: str, fleet: JobView) -> None:
    option = "--nodes" if spec.nodes > 1 else "--mpi"
    if not features_of(engine).runs_ranks:
        raise UsageError(f"cannot use {option} with the engine {engine}", hint="use --engine ssh or --engine slurm")
    if spec.verify or FUNCTION_OUTPUTS[0] in spec.outputs:
        raise UsageError(f"cannot use {option} with {'--verify' if spec.verify else 'a function'}")
    count = sum(accepts_engine(fleet.nodes[name], engine) for name in find_candidates(fleet, spec.where))
    if features_of(engine).uses_runner and count < spec.nodes:
        raise UsageError(
            f"cannot run on {spec.nodes} nodes: {'the selection' if spec.where else 'the inventory'} has {count}"
        )


def _check_verification(spec: Spec, rule: Verification, engine: str, owners: set[str]) -> None:
    if not features_of(engine).can_verify:
        raise UsageError(
            f"cannot verify results with the engine {engine}: it chooses the nodes", hint="use --engine ssh"
        )
    if spec.project or spec.checkpoints:
        raise UsageError("cannot verify a project or a job with checkpoints", hint="use `job submit --input --output`")
    if spec.late_inputs and FUNCTION_OUTPUTS[0] not in spec.outputs:
        raise UsageError("cannot verify results with late inputs: they may differ between runs")
    if len(owners) < rule.quorum:
        raise UsageError(
            f"cannot verify with {rule.quorum} results: the selected nodes have {len(owners)} owner{'' if len(owners) == 1 else 's'}",
            hint="select nodes with other values of the label `owner`; a node without it counts as an owner of its own",
        )


def _describe_requirements(spec: Spec) -> object:
    """Submissions with equal requirements share one check. An engine rejects other faults when it gets the job."""
    options = frozenset(spec.engine_options.items())
    return (
        spec.where,
        spec.needs,
        (spec.nodes, spec.mpi),
        repr(spec.sandbox),
        spec.idle,
        spec.pack,
        bool(spec.inputs),
        bool(spec.outputs),
        options,
    )


def _build_request(submission: Submission, engine: str, fleet: JobView) -> StartRequest:
    spec = submission.spec
    index = submission.array[0] if submission.array else 1 if submission.each else None
    names = find_candidates(fleet, spec.where) if spec.where.strip() else ()
    allowed = tuple(name for name in names if accepts_engine(fleet.nodes[name], engine))
    key = AttemptKey("00000000", JobId(1, index), 1)
    return StartRequest(
        key,
        spec,
        submission.each[0] if submission.each else "",
        level=spec.sandbox.least,
        engine=engine,
        allowed=allowed,
    )


def _validate(submission: Submission, fleet: JobView, engine: str) -> Spec:
    """Validate a submission and return its specification with absolute paths."""
    if submission.requirements:
        raise UsageError(
            "the job's Python environment is missing", hint="submit the result of `Fleet.prepare_environments`"
        )
    spec = with_absolute_paths(submission.spec)
    check_licences(spec.licences, fleet.settings.jobs.licences)
    if spec.project:
        from ..files.projects import prepare_project

        spec = prepare_project(
            spec, bool(submission.array or submission.each), has_workspace=features_of(engine).has_workspaces
        )
    _check_options(submission, spec, engine)
    indices = submission.array or range(1, len(submission.each) + 1)
    if indices and "#SBATCH" in find_schedulers(spec.command):
        spec = replace(spec, env={**spec.env, **_describe_array(indices)})
    if spec.outputs or spec.into or spec.log or spec.checkpoints:
        from .. import staging

        staging.parse_patterns(spec.checkpoints)
        staging.parse_patterns(spec.outputs)
        staging.check_placeholders(spec.into)
        staging.check_placeholders(spec.log)
        _check_output_conflict(submission)
    return spec


def _describe_array(indices: Sequence[int]) -> dict[str, str]:
    """Return the variables that Slurm gives to all elements (sbatch(1))."""
    steps = {after - before for before, after in pairwise(indices)}
    step = steps.pop() if len(steps) == 1 else 1
    values = {"COUNT": len(indices), "MIN": min(indices), "MAX": max(indices), "STEP": step}
    return {f"SLURM_ARRAY_TASK_{name}": str(value) for name, value in values.items()}


def _check_output_conflict(submission: Submission) -> None:
    """Raise UsageError if all elements of an array would write the same file."""
    from ..staging.outputs import is_shared_path
    from ..staging.patterns import is_single_file

    into = submission.spec.into
    if (
        submission.count > 1
        and is_shared_path(into)
        and (file := next(filter(is_single_file, submission.spec.outputs), ""))
    ):
        raise UsageError(
            f"all {submission.count:,} jobs would write {clean(file, 100)} to {clean(into, 200)}",
            hint=f"use one directory per job: --into {quote(os.path.join(into, '{index}'))}; or write {clean(file, 100)}/ if it is a directory",
        )
