"""Reject at submission what can never run. Jobs for `ssh` are checked without loading an engine.

A *submission* is one job or an array, and its `spec` says what to run. An *engine* runs the jobs: `ssh`, which is
gridtui's own, or a scheduler such as Slurm. A *project* is a local folder to run in, and its *workspace* is the copy
that stays on a node. A job has *ranks* if it uses `--nodes` or `--mpi`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import pairwise, permutations
from shlex import quote
from typing import TYPE_CHECKING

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
    """Check submissions, and return them as they are to be stored. Raises UsageError or SelectionError.

    Schedulers are asked whether they would accept the jobs. `open_engines` is called only for that.
    """
    router = EngineRouter(fleet)
    submissions = [_translate_sbatch(submission, router, on_warning) for submission in submissions]
    _check_selections(submissions, fleet)
    if any(submission.spec.notify for submission in submissions):
        from ...monitor.notify import Outbox

        Outbox(fleet.settings.notify).require_services()  # raises if nothing could deliver a notification

    valid = []
    list_owners = cache(partial(find_owners, fleet))  # finds the owners of the nodes only once for each selection
    # A scheduler is asked only about the first of the submissions with the same requirements.
    examples: dict[str, dict[object, Submission]] = {}
    for submission in submissions:
        engine = router.engine_for(submission.spec)
        spec = _validate(submission, fleet, engine)
        spec = _fit_to_engine(spec, engine, fleet, list_owners)
        checked = replace(submission, spec=spec)
        valid.append(checked)
        if is_scheduler(engine):
            by_requirements = examples.setdefault(engine, {})
            by_requirements.setdefault(_describe_requirements(spec), checked)

    for engine, by_requirements in examples.items():
        async with open_engines() as engines:
            await _ask_scheduler(engines, engine, by_requirements.values(), fleet, on_warning)
    return valid


def _check_selections(submissions: Sequence[Submission], fleet: JobView) -> None:
    """Raise SelectionError if a submission has an invalid selection of nodes."""
    selections = dict.fromkeys(submission.spec.where for submission in submissions)  # thousands of jobs may share one
    for where in selections:
        if where.strip():
            fleet.select(where)


def _translate_sbatch(submission: Submission, router: EngineRouter, on_warning: Callable[[str], None]) -> Submission:
    """Adapt a submission with `#SBATCH` options to its engine. Any other is returned as it is."""
    if not submission.sbatch:
        return submission
    return submission.for_engine(router.engine_for(submission.spec), on_warning)


def _fit_to_engine(spec: Spec, engine: str, fleet: JobView, list_owners: Callable[[str], set[str]]) -> Spec:
    """Raise UsageError if the engine lacks a feature that the job uses. Returns the specification to store.

    If the job must not run with another engine, the result has its `engine` set. `list_owners` returns the owners of
    the nodes that a selection matches.
    """
    features = features_of(engine)
    if spec.engine_options and not features.takes_options:
        option = clean(min(spec.engine_options), 60)
        raise UsageError(
            f"invalid engine option {option}: the engine {engine} has no options",
            hint="remove it, or choose another engine with --engine",
        )
    if spec.checkpoints and not features.saves_checkpoints:
        raise UsageError(f"cannot save checkpoints with the engine {engine}", hint="use --engine ssh")
    if spec.verify:
        _check_verification(spec, spec.verify, engine, list_owners(spec.where))
    if spec.has_ranks:
        _check_ranks(spec, engine, fleet)
        spec = replace(spec, sandbox=replace(spec.sandbox, network=True))  # the ranks talk to each other

    needs_ssh = uses_workspace(spec) or spec.user or spec.secrets or spec.secret_files
    depends_on_engine = needs_ssh or spec.engine_options or spec.verify or spec.has_ranks
    # Without a stored engine, a dispatcher with other settings could choose `ssh`, and so bypass the scheduler.
    is_builtin_scheduler = engine in SCHEDULERS
    if depends_on_engine or is_builtin_scheduler:
        spec = replace(spec, engine=engine)
    return spec


async def _ask_scheduler(
    engines: EngineSet, name: str, submissions: Iterable[Submission], fleet: JobView, on_warning: Callable[[str], None]
) -> None:
    """Raise the scheduler's error if it would reject a submission. If it does not answer, only warn."""
    engine = engines.get(name)
    try:
        async with asyncio.timeout(ENGINE_TIMEOUT):
            for submission in submissions:
                rejection = await engine.validate(_build_request(submission, name, fleet))
                if rejection:
                    raise rejection  # a UsageError, which is not caught below
    except (SshError, EngineError, TimeoutError) as error:
        reason = str(error) or "timed out"
        on_warning(f"cannot check the job with {name}, queuing it anyway: {reason}")


def _check_options(spec: Spec, engine: str) -> None:
    """Raise UsageError for an option that does not suit the engine or the other options."""
    # Each maps an option to its value in this job, which is empty or false if the option is not used.
    for_workspace = {"--data": spec.data, "--fresh": spec.fresh, "--delete": spec.delete}
    for_one_node = {"--user": spec.user, "--tty": uses_terminal(spec)}
    for_ssh = {**for_workspace, **for_one_node, "--secret": spec.secrets or spec.secret_files}
    for option, is_used in for_ssh.items():
        if not is_used:
            continue
        if is_scheduler(engine):
            raise UsageError(f"cannot use {option} with the engine {engine}", hint="use --engine ssh")
        if option in for_workspace and not uses_workspace(spec):
            raise UsageError(f"cannot use {option} without a project", hint="use gridtui run in a project's folder")
        if option in for_one_node and spec.has_ranks:
            raise UsageError(f"cannot combine {option} with --nodes or --mpi")


def _check_data(submission: Submission, spec: Spec) -> None:
    """Raise UsageError if a path of `--data` is missing, is the project's folder, or contains that folder."""
    may_be_created_later = submission.after or submission.follows  # by a job that this one waits for
    for path in spec.data:
        project_prefix = os.path.realpath(spec.project) + "/"
        data_prefix = os.path.join(os.path.realpath(path), "")  # ends with exactly one slash
        if project_prefix.startswith(data_prefix):
            raise UsageError(f"invalid data {clean(path, 200)}: the job runs in it", hint="name a subfolder")
        if not os.path.exists(path) and not may_be_created_later:
            raise UsageError(f"the data {clean(path, 200)} does not exist")
    if len(spec.data) > 1:
        _check_data_overlap(spec)


def _check_data_overlap(spec: Spec) -> None:
    """Raise UsageError if one data set would appear in the place of another, or inside it."""
    from ..staging.model import is_within
    from ..workspaces.index import locate_data

    places = {path: locate_data(spec, path) for path in spec.data}
    for outer, inner in permutations(places, 2):
        if inner.startswith(f"{outer}/"):
            raise UsageError(f"the data {clean(outer, 200)} contains {clean(inner, 200)}", hint="name only one of them")
        if is_within(places[inner], [places[outer]]):
            raise UsageError(
                f"the data {clean(outer, 200)} and {clean(inner, 200)} both need the name {clean(places[outer], 200)}",
                hint="name their parent folders, or a link with another name",
            )


def _check_ranks(spec: Spec, engine: str, fleet: JobView) -> None:
    """Raise UsageError if a job with `--nodes` or `--mpi` cannot run with this engine and these nodes."""
    option = "--nodes" if spec.nodes > 1 else "--mpi"
    if not features_of(engine).runs_ranks:
        raise UsageError(f"cannot use {option} with the engine {engine}", hint="use --engine ssh or --engine slurm")
    if spec.verify:
        raise UsageError(f"cannot use {option} with --verify")
    if _is_function(spec):
        raise UsageError(f"cannot use {option} with a function")
    count = sum(accepts_engine(fleet.nodes[name], engine) for name in find_candidates(fleet, spec.where))
    # A scheduler may have more nodes than the inventory lists.
    if not is_scheduler(engine) and count < spec.nodes:
        source = "the selection" if spec.where else "the inventory"
        raise UsageError(f"cannot run on {spec.nodes} nodes: {source} has {count}")


def _is_function(spec: Spec) -> bool:
    """Whether the job calls a Python function. The output pattern for the function's result shows that."""
    return FUNCTION_OUTPUTS[0] in spec.outputs


def _check_verification(spec: Spec, rule: Verification, engine: str, owners: set[str]) -> None:
    """Raise UsageError if a job's results cannot be verified. `owners` are those of the selected nodes."""
    if not features_of(engine).can_verify:
        raise UsageError(
            f"cannot verify results with the engine {engine}: it chooses the nodes", hint="use --engine ssh"
        )
    if spec.project or spec.checkpoints:
        raise UsageError("cannot verify a project or a job with checkpoints", hint="use `job submit --input --output`")
    if spec.late_inputs and not _is_function(spec):
        raise UsageError("cannot verify results with late inputs: they may differ between runs")
    if len(owners) < rule.quorum:
        noun = "owner" if len(owners) == 1 else "owners"
        raise UsageError(
            f"cannot verify with {rule.quorum} results: the selected nodes have {len(owners)} {noun}",
            hint="select nodes with other values of the label `owner`; a node without it counts as an owner of its own",
        )


def _describe_requirements(spec: Spec) -> object:
    """Return a key that is equal for jobs with the same requirements, so that they can share one check.

    The key leaves out the rest, such as the command. An engine finds a fault there only when it gets the job.
    """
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
    """Return a start request for the submission's first job, for a scheduler to check. Its key is made up."""
    spec = submission.spec
    index = None
    if submission.array:
        index = submission.array[0]
    elif submission.each:
        index = 1  # the items of `--each` are counted from 1
    key = AttemptKey(queue="00000000", id=JobId(number=1, index=index), attempt=1)
    first_value = submission.each[0] if submission.each else ""
    # Without a selection, `allowed` stays empty, which allows all nodes of the scheduler.
    selected = find_candidates(fleet, spec.where) if spec.where.strip() else ()
    allowed = tuple(name for name in selected if accepts_engine(fleet.nodes[name], engine))
    weakest_sandbox = spec.sandbox.least
    return StartRequest(key, spec, item=first_value, level=weakest_sandbox, engine=engine, allowed=allowed)


def _validate(submission: Submission, fleet: JobView, engine: str) -> Spec:
    """Validate a submission, and return its specification with absolute paths. Raises UsageError.

    A project gets its inputs and outputs filled in, and an array from a Slurm script gets Slurm's array variables.
    """
    if submission.requirements:  # Python packages that are still to be installed
        raise UsageError(
            "the job's Python environment is missing", hint="submit the result of `Fleet.prepare_environments`"
        )
    spec = with_absolute_paths(submission.spec)
    check_licences(spec.licences, fleet.settings.jobs.licences)
    if spec.project:
        from ..files.projects import prepare_project

        is_array = bool(submission.array or submission.each)
        spec = prepare_project(spec, is_array, has_workspace=features_of(engine).has_workspaces)
    _check_options(spec, engine)
    _check_data(submission, spec)

    indices = submission.array or range(1, len(submission.each) + 1)  # empty for a single job
    if indices and "#SBATCH" in find_schedulers(spec.command):
        spec = replace(spec, env={**spec.env, **_describe_array(indices)})

    if spec.outputs or spec.into or spec.log or spec.checkpoints:
        from .. import staging

        # Each of these raises UsageError for invalid text.
        staging.parse_patterns(spec.checkpoints)
        staging.parse_patterns(spec.outputs)
        staging.check_placeholders(spec.into)
        staging.check_placeholders(spec.log)
        _check_output_conflict(submission)
    return spec


def _describe_array(indices: Sequence[int]) -> dict[str, str]:
    """Return the variables that Slurm gives to all elements of an array with these indices (sbatch(1)).

    The step is 1 unless the indices are evenly spaced.
    """
    steps = {after - before for before, after in pairwise(indices)}
    step = steps.pop() if len(steps) == 1 else 1
    values = {"COUNT": len(indices), "MIN": min(indices), "MAX": max(indices), "STEP": step}
    return {f"SLURM_ARRAY_TASK_{name}": str(value) for name, value in values.items()}


def _check_output_conflict(submission: Submission) -> None:
    """Raise UsageError if all elements of an array would write the same file."""
    from ..staging.outputs import is_shared_path
    from ..staging.patterns import is_single_file

    into = submission.spec.into
    # A path is shared if it has no placeholder, such as `{index}`, that differs between the jobs.
    if submission.count <= 1 or not is_shared_path(into):
        return
    first_file = next((pattern for pattern in submission.spec.outputs if is_single_file(pattern)), "")
    if first_file:
        name = clean(first_file, 100)
        directory_per_job = quote(os.path.join(into, "{index}"))
        raise UsageError(
            f"all {submission.count:,} jobs would write {name} to {clean(into, 200)}",
            hint=f"use one directory per job: --into {directory_per_job}; or write {name}/ if it is a directory",
        )
