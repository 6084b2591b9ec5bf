"""`gridtui run`: submit the current folder as a project, and behave like the command itself until it ends.

A project is a folder that is sent to a workspace on the node, and whose changed files come back. A submission is what
enters the queue: one job, or an array of jobs. Its spec says what they run and what they need. `values` are the job's
options, by their names in click. `cli/jobs/following.py` takes over once the job is submitted.

`args` are the words after the options. Where the user has typed `--`, they contain `COMMAND_MARKER`. A spec's checkout
describes the git repository around the project.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..._base import gc_policy
from ...errors import UsageError
from ...jobs.model import (
    JobId,
    SandboxLevel,
    Spec,
    get_checkout,
    uses_workspace,
    with_absolute_paths,
    with_checkout,
    with_streamed_stdin,
    with_terminal,
)
from ...jobs.spec import arrays, headers, parsers, script
from ...jobs.spec.submission import Submission
from ...model.engines import SSH_ENGINE
from .. import exits, output
from ..base import CliContext, run, subcommand
from ..jobs import detached, projects, submit, visits
from ..jobs import stdin as standard_input
from ..jobs.candidates import narrow_nodes
from ..jobs.following import check_sync, follow_jobs
from ..jobs.kept import keep_option
from ..jobs.submit import COMMAND_MARKER
from ..jobs.wait import HeadStartBoard, print_unreported

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.workspaces.head_start import HeadStart


@subcommand(
    "run",
    kind=submit.SubmitCommand,
    brief="-w --cpus --memory --gpus --wall --data --env --array --grid -d --attach -t",
    changes=True,
)
@click.option("--port", "ports", metavar="[LOCAL:]PORT", multiple=True, help="Forward a port while the job runs.")
@click.option("-d", "--detach", is_flag=True, help="Hand the job over to the nodes; print its number.")
@click.option("--attach", metavar="ID", help="Follow an earlier job, or return to its shell.")
@click.option("--raw", is_flag=True, help="Do not sanitise output for a pipe.")
@click.option(
    "--sync", metavar="GLOB", multiple=True, help="Fetch matching files every few seconds while the job runs."
)
@click.option("-t", "--tty", is_flag=True, help="Give the command this terminal.")
@keep_option
@click.option("--stdin", is_flag=True, help="Send standard input to the job.")
@submit.add_job_options
@click.argument("args", nargs=-1, type=click.UNPROCESSED, metavar="-- COMMAND... | SCRIPT [ARGUMENTS...]")
def command(
    context: CliContext,
    ports: Sequence[str],
    detach: bool,
    attach: str | None,
    raw: bool,
    sync: Sequence[str],
    tty: bool,
    keep: float,
    stdin: bool,
    args: Sequence[str],
    **values: Any,
) -> int:
    """Run a command in the current folder on the best free node, as if it ran here.

    The git repository, or else the folder, goes to a workspace on the node, without what git ignores or .gridtuiignore
    names. The command gets the environment of your login shell there. New and changed files come back, and the next run
    finds them. A single word is shell text: `gridtui run -- 'make && ./test'`.

    Ctrl-C interrupts the job, and a second one terminates it. If the connection is lost or the terminal is closed, it
    continues: see --attach. A job with --tty does that only with --keep.

    Exit status: that of the command; 130 if interrupted; 141 if cancelled by a closed pipe; 4 if the node became
    unreachable.
    """
    from ...ssh.startup import import_asyncssh
    from ..targets import reject_misplaced

    if attach is not None and (args or detach or tty or keep or stdin):
        raise UsageError("cannot combine --attach with a command, --detach, --tty, --keep or --stdin")
    if keep and not tty:
        raise UsageError("--keep needs --tty", hint="any other job outlives its connection anyway")
    if stdin and values["each"] == "-":
        raise UsageError("--stdin and `--each -` cannot both read the standard input", hint="use --each FILE")
    if raw and sys.stdout.isatty():
        raise UsageError("cannot use --raw on a terminal: output could control it", hint="redirect to a file or pipe")

    submission = _build_submission(args, values) if attach is None else None
    is_array = submission is not None and submission.count > 1
    follows_one_job = not detach and not is_array
    _check_ports(ports, follows_one_job)
    patterns = [parsers.parse_pattern(text) for text in sync]
    if patterns and detach:
        raise UsageError("--sync needs a job that is followed", hint="gridtui run --attach ID --sync GLOB")
    if tty:
        _check_tty(values, stdin=stdin, follows_one_job=follows_one_job)

    gc_policy.postpone()
    fleet = context.prompting_fleet()  # its logins may ask for passphrases
    fleet.job_view.only_places = True
    import_asyncssh()  # a faster import, which is safe only before any thread runs programs
    if submission is None:  # --attach
        with contextlib.closing(fleet.jobs):
            ids = arrays.parse_ids([attach or ""])  # `attach` is set here, but the type checker cannot tell
            return run(follow_jobs(fleet, ids, ports, patterns, raw))

    if COMMAND_MARKER not in args and not values["where"]:
        # Without `--`, a selection of nodes may have ended up in the command, as in `gridtui run make -w web1`.
        reject_misplaced(context, fleet, args, is_script=os.path.isfile(args[0]))
    if patterns:
        engine = fleet.jobs.engine_for(submission.spec)
        check_sync(engine, submission.spec, hint="use --engine ssh")  # raises if --sync cannot work for this job
    if tty:
        spec = _with_terminal(submission.spec, keep)
    else:
        spec = _with_input(fleet, submission.spec, stdin=stdin, follows_one_job=follows_one_job)
    submission = _prepare_submission(context, fleet, replace(submission, spec=spec))

    async def submit_and_follow() -> int:
        async with fleet.access.hold_connections():  # so that all steps share their logins
            narrowed = await narrow_nodes(fleet, submission)
            if detach:
                return await _hand_over(fleet, await _submit(fleet, narrowed, head_start=None, tty=tty))
            async with fleet.job_system.submitter.create_head_start() as head_start:
                number = await _submit(fleet, narrowed, head_start, tty=tty)
                ids = [JobId(number)]
                return await follow_jobs(fleet, ids, ports, patterns, raw, is_own=True, head_start=head_start)

    try:
        with contextlib.closing(fleet.jobs):
            return run(submit_and_follow())
    except KeyboardInterrupt:
        output.note("interrupted")
        return exits.INTERRUPTED


command.allow_interspersed_args = False
"""Options after the first word of COMMAND belong to COMMAND."""


def _check_ports(ports: Sequence[str], follows_one_job: bool) -> None:
    """Raise UsageError if the values of --port cannot work, so that no job starts that nobody could reach."""
    for text in ports:
        _check_port(text)
    if ports and not follows_one_job:
        raise UsageError("--port needs a single job that is followed", hint="gridtui run --attach ID --port N")


def _check_port(text: str) -> None:
    """Raise UsageError if `[LOCAL:]PORT` is invalid, or if its local port is in use."""
    from ...ops.forwards import LOOPBACK, parse_forward

    local_port, _host, port = parse_forward(text)
    if not local_port:  # a free one will be chosen
        return
    try:
        socket.create_server((LOOPBACK, local_port)).close()
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        hint = f"--port {port} takes a free one"
        raise UsageError(f"cannot listen on port {local_port}: {reason}", hint=hint) from None


def _check_tty(values: dict[str, Any], *, stdin: bool, follows_one_job: bool) -> None:
    """Raise UsageError if --tty conflicts with other options, or if there is no terminal."""
    has_sandbox = values["sandbox"] or values["image"]
    if stdin or not follows_one_job or has_sandbox or values["retries"]:
        raise UsageError("cannot combine --tty with --detach, --stdin, an array, a sandbox or retries")
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError("--tty needs a terminal", hint="for a pipe, use --stdin")


def _build_submission(args: Sequence[str], values: dict[str, Any]) -> Submission:
    """Build the submission from the command line. Raises UsageError.

    Without --project, the current folder is the project, and is stored in `values` as such. If that folder is in a git
    repository, the whole repository is sent.
    """
    repository = "" if values["project"] else projects.find_root(str(Path.cwd()))  # "" outside of a repository
    words = [word for word in args if word != COMMAND_MARKER]
    if not words:
        raise UsageError("a job needs a command or a script", hint="gridtui run -- python train.py")
    values["project"] = values["project"] or str(Path.cwd())

    submit_arguments = _translate_arguments(args, words, values)
    submission = submit.build_from_options(submit_arguments, values)
    return replace(submission, spec=with_checkout(submission.spec, root=repository))


def _translate_arguments(args: Sequence[str], words: Sequence[str], values: dict[str, Any]) -> Sequence[str]:
    """Return the arguments with which `job submit` would run the same as `run` does with `args`.

    `words` are `args` without `COMMAND_MARKER`. `job submit` treats a command as shell text. `run` does that only for a
    single word, so several words are quoted here. For example:

        run -- 'make && ./test'   ->  [COMMAND_MARKER, "make && ./test"]
        run -- echo 'a b'         ->  [COMMAND_MARKER, "echo", "'a b'"]
        run train.py              ->  [COMMAND_MARKER, "./train.py"]       (an executable file of the project)
        run batch.sh              ->  ["batch.sh"]                         (any other file)
    """
    program, *arguments = words
    starts_with_file = args[0] != COMMAND_MARKER and os.path.isfile(program)
    if starts_with_file:
        if not _runs_in_place(program, values["project"]):
            return args  # a script, which is copied at submission
        program = "./" + os.path.relpath(program, values["project"])
    elif not arguments:
        return [COMMAND_MARKER, program]  # a single word stays shell text

    # The parameters of --grid are variables in the job, so their uses must stay outside of the quotes.
    parameter_names = []
    for text in values["parameters"]:
        name, _choices = arrays.parse_grid_parameter(text)
        parameter_names.append(name)
    quoted = [parsers.quote_argument(word, parameter_names) for word in (program, *arguments)]
    return [COMMAND_MARKER, *quoted]


def _runs_in_place(file: str, project: str) -> bool:
    """Whether a file is an executable program inside the project, which runs from its place in the workspace.

    There it finds the files next to it. A batch script, which has lines such as `#SBATCH`, does not count: it is
    copied, as by sbatch.
    """
    path = Path(file)
    if not path.resolve().is_relative_to(project) or not os.access(file, os.X_OK):
        return False
    return not headers.find_schedulers(script.read_script(path))


def _prepare_submission(context: CliContext, fleet: FleetCore, submission: Submission) -> Submission:
    """Return the submission with any sbatch options applied.

    Also warn if gridtui's state is on a network file system, and tell the user what will be sent.
    """
    (prepared,) = submit.resolve_sbatch_options(fleet, [submission])
    context.warn_of_network_state()
    projects.describe_folder(submission.spec)
    return prepared


def _with_terminal(spec: Spec, keep: float) -> Spec:
    """Return the spec of a job with --tty, which has no sandbox."""
    no_sandbox = replace(spec.sandbox, most=SandboxLevel.PLAIN)  # `most` is the strongest allowed level
    return replace(with_terminal(spec, keep), sandbox=no_sandbox)


def _with_input(fleet: FleetCore, spec: Spec, *, stdin: bool, follows_one_job: bool) -> Spec:
    """With --stdin, return the spec with the standard input. Otherwise warn of input that is lost."""
    if not stdin:
        standard_input.warn_of_stdin()
        return spec

    days = fleet.settings.jobs.keep
    queue = fleet.job_system.queues.own
    can_stream = follows_one_job and not spec.has_ranks and fleet.jobs.engine_for(spec) == SSH_ENGINE
    if can_stream and not standard_input.is_small_file():
        path = standard_input.choose_path(days, queue)
        return with_streamed_stdin(replace(spec, engine=SSH_ENGINE), str(path))
    return replace(spec, inputs=(*spec.inputs, standard_input.store_stdin(days, queue)))


async def _submit(fleet: FleetCore, submission: Submission, head_start: HeadStart | None, *, tty: bool) -> int:
    """Put the submission into the queue, print the warnings about its files, and return its number.

    Without `head_start`, it is detached.
    """
    detach = head_start is None
    fleet.jobs.on_warning = output.warning
    # First fetch the results of the project's finished jobs, so that the new job gets those files too.
    repository = get_checkout(submission.spec).root
    project = repository or with_absolute_paths(submission.spec).project
    await visits.collect_project(fleet, project)
    print_unreported(fleet, project)
    visits.report_unstarted(fleet, project)
    # If the job requires Python packages, install them on the nodes. The returned submission uses them.
    submissions = await submit.install_requirements(fleet, [submission])
    async with HeadStartBoard(head_start).showing() if head_start else contextlib.nullcontext():
        (number,) = await fleet.job_system.submitter.submit_all(submissions, detach=detach, head_start=head_start)
    detached.remember(fleet, number)

    stored_spec = fleet.job_system.queues.own.spec(number)
    projects.report_withheld(stored_spec)  # the files that are not sent
    projects.warn_of_git(stored_spec)
    projects.report_rescan(stored_spec)

    # Warn if the command names files of the project by absolute paths, which a node may lack. A job in a workspace
    # writes this warning into its own log, so do not repeat it if the user is about to see that log.
    is_array = submission.array or submission.each  # from indexes, or from the lines of --each
    shows_one_log = not (detach or tty or is_array)
    log_shows_warning = uses_workspace(stored_spec) and shows_one_log
    if not log_shows_warning:
        projects.warn_of_paths(stored_spec, submission.each)
    return number


async def _hand_over(fleet: FleetCore, number: int) -> int:
    """Print the submission's number, and give its jobs to the nodes so that they run without this machine."""
    output.data(str(number))
    output.flush()
    await visits.detach(fleet, [number])
    await fleet.close()
    return exits.OK
