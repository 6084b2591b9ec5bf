"""`gridtui job submit`: build submissions from options, a script or a job file. `jobs.spec` defines the fields."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from ..._base import inputs
from ...errors import SelectionError, SpecError, UsageError
from ...jobs.model import JobId, Spec, uses_workspace
from ...jobs.spec import arrays, document, headers, parsers, script
from ...jobs.spec.fields import FIELDS, IDLE, FieldShape, JobField
from ...jobs.spec.submission import (
    MAX_ITEM_FILE_BYTES,
    Submission,
    build_idle,
    build_submission,
    decode_items,
    find_mistakes,
)
from ...model.engines import is_scheduler
from .. import exits, output
from ..base import Body, CliContext, Subcommand, as_json, combine_options, run, subcommand
from . import projects, visits

if TYPE_CHECKING:
    from ...fleet.core import FleetCore


COMMAND_MARKER = "\0"
"""Marks the start of a command after `--`. No real argument can contain NUL."""
_SBATCH = "gridtui.sbatch"
"""The key in click's `meta` for options that depend on the engine."""
_SIGNAL_INTERVAL = 0.1
"""Seconds between checks for Ctrl-C while inputs are read."""


class SubmitCommand(Subcommand):
    """Distinguish `-- COMMAND...` from `SCRIPT`, and apply the options in a script's header."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if "--" in args:
            at = args.index("--")
            args = [*args[: at + 1], COMMAND_MARKER, *args[at + 1 :]]
        args = self.translate_options(ctx, args)
        parsed, _, _ = self.make_parser(ctx).parse_args(list(args))
        given = parsed.get("args")
        first = given[0] if isinstance(given, list | tuple) and given else COMMAND_MARKER
        if first != COMMAND_MARKER and "file" not in parsed and os.path.isfile(first):
            args = [*self._read_header_options(ctx, Path(first), parsed), *args]
        return super().parse_args(ctx, args)

    def translate_options(self, ctx: click.Context, args: Sequence[str]) -> list[str]:
        """Replace Slurm and PBS options with their gridtui equivalents."""
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        native = {name: not (param.is_flag or param.count) for param in options for name in param.opts}
        rest = list(args)
        native_args: list[str] = []
        foreign: dict[bool, list[str]] = {False: [], True: []}
        while rest and rest[0].startswith("-") and rest[0] not in ("-", "--"):
            word = rest.pop(0)
            name, equals, value = word.partition("=") if word.startswith("--") else (word[:2], "", word[2:])
            takes = native.get(name, headers.takes_value(name))
            to = native_args if name in native or takes is None else foreign[name == "-l"]
            to.append(word)
            if takes and not equals and not value and rest:
                to.append(rest.pop(0))
        for foreign_args in filter(None, foreign.values()):
            translated_options = headers.parse_arguments(foreign_args)
            where = self.make_parser(ctx).parse_args([*native_args])[0].get("where")
            # Combine Slurm's `-x` with our `-w`.
            both = [
                f"--where=({text}) & ({where})"
                for _, key, text in translated_options.fields
                if key == "where" and where
            ]
            native_args = [*_fields_to_args(translated_options.fields), *native_args, *both]
            ctx.meta.setdefault(_SBATCH, []).extend(translated_options.sbatch)
            for text in translated_options.warnings:
                output.warning(text)
        return [*native_args, *rest]

    def _read_header_options(self, ctx: click.Context, path: Path, given: Mapping[str, Any]) -> list[str]:
        """Return the options in a script's header, checked line by line. Raises SpecError.

        The command line overrides `#GRIDTUI` lines, which override Slurm and PBS lines.
        """
        text = script.read_script(path)
        own = [
            word
            for line, header_args in script.parse_options(text, str(path))
            for word in self._check_header_line(path, line, header_args)
        ]
        translated = headers.parse_headers(text, str(path))
        ctx.meta.setdefault(_SBATCH, []).extend(translated.sbatch)
        for warning in translated.warnings:
            output.warning(warning)
        if {"each", "parameters"} & {*given, *self.make_parser(ctx).parse_args([*own])[0]}:
            translated.fields = [field for field in translated.fields if field[1] != "array"]
        others = [
            word
            for field in translated.fields
            for word in self._check_header_line(path, field[0], _fields_to_args([field]))
        ]
        return [*others, *own]

    def _check_header_line(self, path: Path, line: int, header_args: Sequence[str]) -> Sequence[str]:
        try:
            with click.Context(self, info_name=self.name, obj=CliContext()) as probe:
                super().parse_args(probe, list(header_args))
                if probe.params["args"] or probe.params.get("file"):
                    raise click.UsageError("a script header can contain only job options")
        except click.exceptions.Exit:
            raise SpecError("this option is not allowed in a script header", file=str(path), line=line) from None
        except (click.ClickException, SelectionError) as error:
            text = error.format_message() if isinstance(error, click.ClickException) else str(error)
            raise SpecError(text[:1].lower() + text[1:].rstrip("."), file=str(path), line=line) from None
        return header_args


def resolve_sbatch_options(fleet: FleetCore, submissions: Sequence[Submission]) -> list[Submission]:
    """Add the options that `SubmitCommand` could not translate, and apply them for each job's engine. Raises UsageError."""
    from ...jobs.dispatch.routing import EngineRouter

    given = click.get_current_context().meta.get(_SBATCH, ())
    router = EngineRouter(fleet.job_view)
    resolved = []
    for submission in submissions:
        sbatch = (*submission.sbatch, *given)
        if sbatch:
            engine = router.engine_for(submission.spec)
            submission = replace(submission, sbatch=sbatch).for_engine(engine, output.warning)
        resolved.append(submission)
    return resolved


def _fields_to_args(fields: Iterable[tuple[int, str, str]]) -> list[str]:
    """Convert fields (line, key, text) to command-line arguments."""
    return [
        FIELDS[key].flag + (f"={text}" if FIELDS[key].shape is not FieldShape.FLAG else "") for _, key, text in fields
    ]


def _make_callback(field: JobField) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Return a click callback that parses the option with the field's parser."""

    def read(ctx: click.Context, param: click.Parameter, value: Any) -> Any:
        if value is None or field.shape is FieldShape.FLAG:
            return value
        try:
            if field.shape is FieldShape.ONE:
                return field.read(value, Path.cwd())
            return tuple(field.read(text, Path.cwd()) for text in value)
        except UsageError as error:
            raise click.BadParameter(str(error), ctx, param) from None

    return read


def add_field_options(fields: Mapping[str, JobField], prefix: str = "") -> Callable[[Body], Body]:
    """Return a decorator that adds an option for each field."""
    options = []
    for field in fields.values():
        flag = f"--{prefix}{field.option or field.key}"
        names = [flag, "-w"] if flag == "--where" else [flag]
        kind: dict[str, Any] = {"is_flag": True} if field.shape is FieldShape.FLAG else {"metavar": field.metavar}
        if field.shape in (FieldShape.MANY, FieldShape.PAIRS):
            kind["multiple"] = True
        name = f"{prefix.replace('-', '_')}{field.value}"
        options.append(click.option(*names, name, help=field.help, callback=_make_callback(field), **kind))
    return combine_options(*options)


_GRID_HELP = "Run one job for each combination of parameters: `lr=0.1,0.01` or `seed=1-5`."
add_job_options = combine_options(
    add_field_options(FIELDS),
    click.option("--each", metavar="FILE", help="Run one job for each line; `-` is standard input."),
    click.option("--grid", "parameters", metavar="NAME=VALUE,...", multiple=True, help=_GRID_HELP),
    click.option("--idle", "only_idle", is_flag=True, help="Run only on idle nodes, and yield when the owner returns."),
    add_field_options(IDLE, "idle-"),
)
"""The options for `build_from_options`."""


@subcommand(
    "submit",
    short_help="Submit a command, a script or a job file.",
    kind=SubmitCommand,
    brief="-w --cpus --memory --gpus --wall --input --output --into --array --retries --after --wait",
    changes=True,
)
@click.option("-f", "--file", metavar="FILE", help="Read jobs from a YAML file; `-` is standard input.")
@add_job_options
@click.option("--wait", is_flag=True, help="Wait for the jobs to end. A single job's output goes to standard error.")
@as_json
@click.argument("args", nargs=-1, type=click.UNPROCESSED, metavar="SCRIPT [ARGUMENTS...] | -- COMMAND...")
def submit_command(
    context: CliContext,
    file: str | None,
    wait: bool,
    as_json: bool,
    args: Sequence[str],
    **values: Any,
) -> int:
    """Submit a job and print its number.

    On a terminal, the job is handed over to the nodes unless a dispatcher is running. In a script, it waits for a dispatcher.

    COMMAND is shell text, as in `gridtui exec`: its words are joined with spaces. In an array, $GRIDTUI_INDEX is the index and
    $GRIDTUI_ITEM the line of --each.

    SCRIPT starts with `#!` and is copied at submission. It can set options in lines such as `#GRIDTUI --cpus 4`; the command line overrides
    them. ARGUMENTS are passed unchanged, except that $GRIDTUI_INDEX and --grid parameters are expanded for each job.

    Exit status: 0, or with --wait as for `gridtui job wait`. With --wait, --json prints the final state of the jobs.
    """
    from ..prompts import passphrase_prompt
    from ..targets import reject_misplaced

    numbers: list[int] = []
    try:
        if file is not None:
            _reject_job_options(click.get_current_context(), args)
            submissions = [_override_engine(submission, values) for submission in _read_job_file(file)]
        else:
            submissions = [build_from_options(args, values)]
        _warn_if_normalised(submissions)
        packages = any(submission.requirements for submission in submissions)
        fleet = context.fleet(ask=passphrase_prompt() if wait or packages or visits.is_interactive() else None)
        if args[1:] and args[0] != COMMAND_MARKER and not values["where"]:
            reject_misplaced(context, fleet, [word for word in args if word != COMMAND_MARKER], is_script=True)
        submissions = resolve_sbatch_options(fleet, submissions)
        context.warn_of_network_state()
        with contextlib.closing(fleet.jobs):
            return run(_submit(fleet, submissions, numbers, wait, as_json))
    except KeyboardInterrupt:
        output.note("interrupted: all jobs are in the queue" if numbers else "interrupted: nothing was submitted")
        return exits.INTERRUPTED


submit_command.allow_interspersed_args = False
"""All arguments after the first word of COMMAND belong to COMMAND."""


def _reject_job_options(ctx: click.Context, args: Sequence[str]) -> None:
    """Raise UsageError if job options or a command are given together with `-f`."""
    given = [
        param.opts[0]
        for param in ctx.command.params
        if isinstance(param, click.Option)
        and param.name not in ("file", "wait", "as_json", "engine", "engine_options")
        and param.expose_value
        and ctx.get_parameter_source(param.name or "") is ParameterSource.COMMANDLINE
    ]
    if args or given:
        what = given[0] if given else "a command"
        raise UsageError(f"cannot combine {what} with -f", hint="set it in the file, for example under `defaults:`")


def _override_engine(submission: Submission, values: Mapping[str, Any]) -> Submission:
    """Apply `--engine` and `--engine-option` to a job of a file."""
    options = {**submission.spec.engine_options, **dict(values["engine_options"])}
    engine = values["engine"] or submission.spec.engine
    return replace(submission, spec=replace(submission.spec, engine=engine, engine_options=options))


def _read_job_file(file: str) -> list[Submission]:
    try:
        if file != "-":
            return document.read_yaml(Path(file), output.warning)
        content = _read_stdin(document.MAX_FILE_BYTES)
        return document.parse_yaml(document.decode_yaml(content, "<stdin>"), "<stdin>", Path.cwd(), output.warning)
    except SpecError as error:
        for other in reversed(error.others):
            output.error(other)
        raise


def _read_stdin(limit: int) -> bytes:
    if sys.stdin.isatty():
        output.note("reading from the terminal; press Ctrl-D to finish")
    try:
        return inputs.read_limited(sys.stdin.buffer, limit)
    except OSError as error:
        raise UsageError(f"cannot read standard input: {error.strerror}") from None


def _warn_if_normalised(submissions: Sequence[Submission]) -> None:
    specs = [submission.spec for submission in submissions]
    converted = [spec for spec in specs if script.normalise_text(spec.command) != spec.command]
    names = dict.fromkeys(spec.name or "the command" for spec in converted)
    if names:
        listed = ", ".join(list(names)[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
        output.warning(f"{listed}: removed CRLF line endings or a byte order mark")


def build_from_options(args: Sequence[str], values: dict[str, Any]) -> Submission:
    each = values["each"]
    parameters = values["parameters"]
    only_idle = values["only_idle"]
    command, suggested, arguments = _read_command(args)
    given = {name: value for name, value in values.items() if not name.startswith("idle_")}
    details = {name.removeprefix("idle_"): value for name, value in values.items() if name.startswith("idle_")}
    for field in FIELDS.values():
        if field.shape is FieldShape.PAIRS:
            given[field.value] = dict(given[field.value])
    given["after"] = tuple(dependency for several in given["after"] for dependency in several)
    given["name"] = given["name"] or suggested
    if only_idle or any(value is not None and value is not False for value in details.values()):  # 0 equals False
        given["idle"] = build_idle(details)
    if each is not None:
        given["each"] = _read_each(each)
    given["arguments"] = arguments
    for text in parameters:
        name, choices = arrays.parse_grid_parameter(text)
        if name in given.setdefault("grid", {}):
            raise UsageError(f"the parameter {name} is given twice", hint=f"write --grid {name}=VALUE,VALUE")
        given["grid"][name] = choices
    submission = build_submission(command, given, Path.cwd())
    for mistake in find_mistakes(submission.spec, Path.cwd()):
        output.warning(mistake)
    return submission


def _read_command(args: Sequence[str]) -> tuple[str, str, Sequence[str]]:
    """Return the command, a default job name, and the script's arguments."""
    if not args or tuple(args) == (COMMAND_MARKER,):
        raise UsageError(
            "a job needs a command, a script or a file", hint="gridtui job submit -- COMMAND, or SCRIPT, or -f FILE"
        )
    first, *rest = args
    if first == COMMAND_MARKER:
        return " ".join(rest), parsers.suggest_command_name(" ".join(rest)), ()
    path = Path(first)
    if not os.path.exists(first):  # `Path.exists` raises for a name that is too long
        raise UsageError(f"cannot find script {parsers.quote_input(first)}", hint="for a command, put `--` before it")
    return script.read_script(path), parsers.suggest_name(path.name), [word for word in rest if word != COMMAND_MARKER]


def _read_each(each: str) -> tuple[str, ...]:
    if each != "-":
        return document.read_items(Path(each))
    return decode_items(_read_stdin(MAX_ITEM_FILE_BYTES), "standard input")


async def _submit(
    fleet: FleetCore, submissions: Sequence[Submission], printed: list[int], wait: bool, as_json: bool
) -> int:
    """Submit, and append the numbers to `printed` once they are printed."""
    import asyncio

    from ...jobs.dispatch.routing import EngineRouter

    jobs = fleet.jobs
    router = EngineRouter(fleet.job_view)
    jobs.on_warning = output.warning
    no_dispatcher = jobs.dispatcher_info() is None
    detach = no_dispatcher and not wait and visits.is_interactive()
    submissions = await install_requirements(fleet, submissions)
    async with _defer_interrupt():
        numbers = await fleet.job_system.submitter.submit_all(submissions, detach=detach)
        if as_json and not wait:
            rows = [
                {"number": number, "name": submission.spec.name, "jobs": submission.count}
                for number, submission in zip(numbers, submissions, strict=True)
            ]
            output.document({"schema": 1, "submissions": rows}, ascii_only=True)
        elif not as_json:
            output.data("\n".join(map(str, numbers)))
        output.flush()
        printed += numbers
    await asyncio.sleep(0)  # deliver a postponed Ctrl-C
    is_single = len(submissions) == 1 and not (submissions[0].array or submissions[0].each)
    for number, submission in zip(numbers, submissions, strict=True):
        if submission.spec.project or submission.spec.inputs:
            spec = fleet.job_system.queues.own.spec(number)
            await asyncio.to_thread(_report_files, spec)
            if not (wait and is_single and uses_workspace(spec)):  # otherwise the log has the warning
                await asyncio.to_thread(projects.warn_of_paths, spec, submission.each)
        if not submission.spec.project and not _runs_only_here(fleet, submission.spec):
            await asyncio.to_thread(projects.warn_of_current_folder, submission.spec, submission.each)
    if not wait:
        if detach:
            await visits.detach(fleet, numbers)
        await fleet.close()
        if no_dispatcher and not detach:
            used = {router.engine_for(submission.spec) for submission in submissions}
            engines = " or ".join(sorted(filter(is_scheduler, used)))
            unsent = engines and f"not sent to {engines} yet: "
            output.note(
                f"{unsent}no dispatcher is running; start gridtui job dispatch, gridtui job wait or the dashboard"
            )
        return exits.OK
    from .wait import wait_for_jobs

    return await wait_for_jobs(fleet, [JobId(number) for number in numbers], as_json=as_json, is_live=is_single)


def _runs_only_here(fleet: FleetCore, spec: Spec) -> bool:
    """Whether this machine is the only node that a job can get."""
    from ...jobs.dispatch.routing import find_candidates

    if is_scheduler(fleet.jobs.engine_for(spec)):
        return False
    view = fleet.job_view
    return all(view.nodes[name].local for name in find_candidates(view, spec.where))


def _report_files(spec: Spec) -> None:
    projects.warn_of_git(spec)
    text = projects.describe_secret_files(spec)
    if text:
        output.note(text)


async def install_requirements(fleet: FleetCore, submissions: Sequence[Submission]) -> Sequence[Submission]:
    specs = [submission.spec for submission in submissions if submission.requirements]
    if not specs:
        return submissions
    if any(fleet.jobs.engine_for(spec) == "kubernetes" for spec in specs):
        raise UsageError("cannot install requirements with kubernetes", hint="use an --image that has the packages")
    output.progress("installing Python packages on nodes")
    try:
        return await fleet.prepare_environments(submissions)
    finally:
        output.progress("")


@contextlib.asynccontextmanager
async def _defer_interrupt() -> AsyncIterator[None]:
    """Block Ctrl-C between the queue's commit and printing the numbers.

    The queue checks for it before the commit. Reading inputs can take minutes, so it is unblocked periodically then.
    """
    import asyncio

    async def poll_interrupt() -> None:
        while True:
            await asyncio.sleep(_SIGNAL_INTERVAL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    polling = asyncio.create_task(poll_interrupt())
    try:
        yield
    finally:
        polling.cancel()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
