"""`gridtui job submit`: build submissions from options, a script or a job file.

A submission is what enters the queue: one job, or an array of jobs. Its spec says what they run and what they need.
A field is one property of a job, such as `cpus`. `jobs.spec` defines the fields, and this module makes an option of
each. `values` are the parsed options, by their names in click.

A script's header is its lines such as `#GRIDTUI --cpus 4` or `#SBATCH -c 4`. Options of Slurm and PBS are translated
into fields. Those without an equivalent are kept as sbatch options, which only the engine `slurm` honours.

An engine is what runs a job: gridtui's own runner, or a scheduler. A dispatcher is a process that starts queued jobs.
Without one, jobs can be handed over: they then wait on the nodes, which start them without this machine. A job's
project is a folder of this machine that is copied to its node.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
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
from ..base import CliContext, Subcommand, as_json, combine_options, run, subcommand
from . import projects, visits

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.spec.headers.translator import TranslatedOptions


COMMAND_MARKER = "\0"
"""Marks the start of a command after `--`. No real argument can contain NUL."""
_SBATCH = "gridtui.sbatch"
"""The key under which click's `meta` keeps the sbatch options."""
_SIGNAL_INTERVAL = 0.1
"""Seconds between checks for Ctrl-C while inputs are read."""
_OPTIONS_WITH_FILE = ("file", "wait", "as_json", "engine", "engine_options")
"""The options that may be given together with `-f`."""
_MAX_NAMES = 3
"""The most job names in one warning."""


class SubmitCommand(Subcommand):
    """A command that submits a job, and therefore parses its arguments in a special way.

    It distinguishes `-- COMMAND...` from `SCRIPT`, applies the options in a script's header, and accepts the options
    of Slurm and PBS.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Rewrite the arguments into options of gridtui, and let click parse those."""
        if "--" in args:  # click drops it, so leave a trace
            command_start = args.index("--") + 1
            args = [*args[:command_start], COMMAND_MARKER, *args[command_start:]]
        args = self.translate_options(ctx, args)

        given = self._preview_values(ctx, args)
        script_path = _find_script(given)
        if script_path:
            args = [*self._read_header_options(ctx, script_path, given), *args]
        return super().parse_args(ctx, args)

    def _preview_values(self, ctx: click.Context, args: Sequence[str]) -> Mapping[str, Any]:
        """Return the raw values that `args` give to the parameters, by name, without converting or checking them."""
        values, _rest, _order = self.make_parser(ctx).parse_args(list(args))
        return values

    def translate_options(self, ctx: click.Context, args: Sequence[str]) -> list[str]:
        """Return `args` with gridtui's equivalents in place of the options of Slurm and PBS."""
        own_args, slurm_args, pbs_args, rest = self._sort_arguments(ctx, args)
        if slurm_args:
            own_args = self._add_foreign_options(ctx, own_args, slurm_args)
        if pbs_args:
            own_args = self._add_foreign_options(ctx, own_args, pbs_args)
        return [*own_args, *rest]

    def _sort_arguments(
        self, ctx: click.Context, args: Sequence[str]
    ) -> tuple[list[str], list[str], list[str], list[str]]:
        """Return the leading options of gridtui, of Slurm and of PBS, each with their values, and the other arguments.

        An option that nobody knows counts as gridtui's, so that click reports it.
        """
        own_options = self._list_own_options(ctx)
        own_args: list[str] = []
        slurm_args: list[str] = []
        pbs_args: list[str] = []
        rest = list(args)
        while rest and _is_option(rest[0]):
            word = rest.pop(0)
            name, includes_value = _read_option_word(word)
            takes_value = own_options.get(name, headers.takes_value(name))  # None if nobody knows the option

            option_args = [word]
            if takes_value and not includes_value and rest:
                option_args.append(rest.pop(0))

            if name in own_options or takes_value is None:
                own_args += option_args
            elif name == "-l":  # the only option of PBS that is accepted here
                pbs_args += option_args
            else:
                slurm_args += option_args
        return own_args, slurm_args, pbs_args, rest

    def _list_own_options(self, ctx: click.Context) -> dict[str, bool]:
        """Return each name of this command's options, such as `-w` and `--where`, and whether it takes a value."""
        own_options = {}
        for param in self.get_params(ctx):
            if isinstance(param, click.Option):
                takes_value = not (param.is_flag or param.count)
                own_options.update(dict.fromkeys(param.opts, takes_value))
        return own_options

    def _add_foreign_options(self, ctx: click.Context, own_args: list[str], foreign_args: list[str]) -> list[str]:
        """Return the translation of the Slurm or PBS options in `foreign_args`, followed by `own_args`.

        click uses the last value of a repeated option, so gridtui's own options win. Only `--where` is combined.
        Options without a translation are kept in `ctx`.
        """
        translated = headers.parse_arguments(foreign_args)
        own_where = self._preview_values(ctx, own_args).get("where")
        args = [*_fields_to_args(translated.fields), *own_args]
        for _line, key, text in translated.fields:
            if key == "where" and own_where:  # such as Slurm's `-x` with our `-w`: both must apply
                args.append(f"--where=({text}) & ({own_where})")
        _keep_untranslated(ctx, translated)
        return args

    def _read_header_options(self, ctx: click.Context, path: Path, given: Mapping[str, Any]) -> list[str]:
        """Return the options in a script's header, checked line by line. Raises SpecError.

        `given` are the values on the command line. They override `#GRIDTUI` lines, which override Slurm and PBS lines.
        """
        text = script.read_script(path)
        own_args: list[str] = []
        for line, line_args in script.parse_options(text, str(path)):
            self._check_header_line(path, line, line_args)
            own_args += line_args

        translated = headers.parse_headers(text, str(path))
        _keep_untranslated(ctx, translated)
        # --each and --grid (`parameters`) make an array too, which replaces that of a Slurm or PBS line.
        own_names = {*given, *self._preview_values(ctx, own_args)}
        has_own_array = "each" in own_names or "parameters" in own_names

        foreign_args: list[str] = []
        for line, key, value in translated.fields:
            if key == "array" and has_own_array:
                continue
            line_args = _fields_to_args([(line, key, value)])
            self._check_header_line(path, line, line_args)
            foreign_args += line_args
        return [*foreign_args, *own_args]

    def _check_header_line(self, path: Path, line: int, line_args: Sequence[str]) -> None:
        """Parse the options of one header line on trial. Raise SpecError, with the line, if they are not valid."""
        try:
            with click.Context(self, info_name=self.name, obj=CliContext()) as trial:
                super().parse_args(trial, list(line_args))
                if trial.params["args"] or trial.params.get("file"):
                    raise click.UsageError("a script header can contain only job options")
        except click.exceptions.Exit:  # such as --help
            raise SpecError("this option is not allowed in a script header", file=str(path), line=line) from None
        except (click.ClickException, SelectionError) as error:
            sentence = error.format_message() if isinstance(error, click.ClickException) else str(error)
            message = sentence[:1].lower() + sentence[1:].rstrip(".")  # in the style of our own messages
            raise SpecError(message, file=str(path), line=line) from None


def _find_script(given: Mapping[str, Any]) -> Path | None:
    """Return the script that the command line's raw values name. None for a command, a job file or a missing file."""
    words = given.get("args")  # the words after the options
    if not isinstance(words, list | tuple) or not words:
        return None
    if words[0] == COMMAND_MARKER or "file" in given:
        return None
    return Path(words[0]) if os.path.isfile(words[0]) else None


def _is_option(word: str) -> bool:
    return word.startswith("-") and word not in ("-", "--")


def _read_option_word(word: str) -> tuple[str, bool]:
    """Return an option's name, and whether the word also has its value, as `--cpus=4` and `-c4` do."""
    if word.startswith("--"):
        name, equals_sign, _value = word.partition("=")
        return name, bool(equals_sign)
    return word[:2], len(word) > 2


def _keep_untranslated(ctx: click.Context, translated: TranslatedOptions) -> None:
    """Keep a translation's sbatch options for `resolve_sbatch_options`, and print its warnings."""
    ctx.meta.setdefault(_SBATCH, []).extend(translated.sbatch)
    for warning in translated.warnings:
        output.warning(warning)


def resolve_sbatch_options(fleet: FleetCore, submissions: Sequence[Submission]) -> list[Submission]:
    """Add the sbatch options of the command line to each submission, and apply all of them for its engine.

    For Slurm, they become engine options. For other engines, each gives a warning or raises UsageError.
    """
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
    """Convert translated fields to arguments: `(7, "cpus", "4")`, from line 7 of a header, becomes `--cpus=4`."""
    args = []
    for _line, key, text in fields:
        field = FIELDS[key]
        args.append(field.flag if field.shape is FieldShape.FLAG else f"{field.flag}={text}")
    return args


def _make_callback(field: JobField) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Return a click callback that parses the option's value, or each value of a repeatable option.

    Relative paths in the values start from the working directory.
    """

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


def add_field_options[Body: Callable[..., Any]](
    fields: Mapping[str, JobField], prefix: str = ""
) -> Callable[[Body], Body]:
    """Return a decorator that adds an option for each field. `prefix` goes before their names, as in `--idle-load`."""
    options = [_make_option(field, prefix) for field in fields.values()]
    return combine_options(*options)


def _make_option(field: JobField, prefix: str) -> Callable[[Any], Any]:
    """Return the decorator that adds one field's option."""
    flag = "--" + prefix + (field.option or field.key)
    flags = [flag, "-w"] if flag == "--where" else [flag]
    value_name = prefix.replace("-", "_") + field.value  # the option's key in `values`, such as `idle_load`

    settings: dict[str, Any] = {"is_flag": True} if field.shape is FieldShape.FLAG else {"metavar": field.metavar}
    is_repeatable = field.shape in (FieldShape.MANY, FieldShape.PAIRS)
    if is_repeatable:
        settings["multiple"] = True
    return click.option(*flags, value_name, help=field.help, callback=_make_callback(field), **settings)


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

    On a terminal, the job is handed over to the nodes unless a dispatcher is running. In a script, it waits for a
    dispatcher.

    COMMAND is shell text, as in `gridtui exec`: its words are joined with spaces. In an array, $GRIDTUI_INDEX is the
    index and $GRIDTUI_ITEM the line of --each.

    SCRIPT starts with `#!` and is copied at submission. It can set options in lines such as `#GRIDTUI --cpus 4`; the
    command line overrides them. ARGUMENTS are passed unchanged, except that $GRIDTUI_INDEX and --grid parameters are
    expanded for each job.

    Exit status: 0, or with --wait as for `gridtui job wait`. With --wait, --json prints the final state of the jobs.
    """
    from ..prompts import passphrase_prompt
    from ..targets import reject_misplaced, warn_of_split_script

    printed_numbers: list[int] = []
    try:
        if file is not None:
            _reject_job_options(click.get_current_context(), args)
            submissions = [_override_engine(submission, values) for submission in _read_job_file(file)]
        else:
            submissions = [build_from_options(args, values)]
            if args[0] == COMMAND_MARKER:
                warn_of_split_script(args[1:])
        _warn_if_normalised(submissions)

        installs_packages = any(submission.requirements for submission in submissions)
        # Only a login to a node needs the passphrase of an SSH key. In interactive use, a handover logs in.
        may_log_in = wait or installs_packages or visits.is_interactive()
        fleet = context.fleet(ask=passphrase_prompt() if may_log_in else None)

        is_script_with_arguments = len(args) > 1 and args[0] != COMMAND_MARKER
        if is_script_with_arguments and not values["where"]:
            # Refuse `job submit train.sh -w web1`: the script would get `-w web1`, and the job would go to any node.
            words = [word for word in args if word != COMMAND_MARKER]
            reject_misplaced(context, fleet, words, is_script=True)
        submissions = resolve_sbatch_options(fleet, submissions)
        context.warn_of_network_state()  # warns if gridtui's databases are on a network file system

        with contextlib.closing(fleet.jobs):
            return run(_submit(fleet, submissions, printed_numbers, wait=wait, as_json=as_json))
    except KeyboardInterrupt:
        outcome = "all jobs are in the queue" if printed_numbers else "nothing was submitted"
        output.note(f"interrupted: {outcome}")
        return exits.INTERRUPTED


submit_command.allow_interspersed_args = False
"""All arguments after the first word of COMMAND belong to COMMAND."""


def _reject_job_options(ctx: click.Context, args: Sequence[str]) -> None:
    """Raise UsageError if job options or a command are given together with `-f`."""
    hint = "set it in the file, for example under `defaults:`"
    for param in ctx.command.params:
        is_job_option = isinstance(param, click.Option) and param.expose_value and param.name not in _OPTIONS_WITH_FILE
        if is_job_option and ctx.get_parameter_source(param.name or "") is ParameterSource.COMMANDLINE:
            raise UsageError(f"cannot combine {param.opts[0]} with -f", hint=hint)
    if args:
        raise UsageError("cannot combine a command with -f", hint=hint)


def _override_engine(submission: Submission, values: Mapping[str, Any]) -> Submission:
    """Apply `--engine` and `--engine-option` to a job of a file."""
    options = {**submission.spec.engine_options, **dict(values["engine_options"])}
    engine = values["engine"] or submission.spec.engine
    return replace(submission, spec=replace(submission.spec, engine=engine, engine_options=options))


def _read_job_file(file: str) -> list[Submission]:
    """Read the submissions of a YAML file, or of standard input for `-`.

    Raises SpecError for the file's first error.
    """
    try:
        if file != "-":
            return document.read_yaml(Path(file), output.warning)
        content = _read_stdin(document.MAX_FILE_BYTES)
        text = document.decode_yaml(content, "<stdin>")
        return document.parse_yaml(text, "<stdin>", Path.cwd(), output.warning)
    except SpecError as error:
        # The first error is raised, and so printed last. Print the later ones now, so that all are in reverse order.
        for other in reversed(error.others):
            output.error(other)
        raise


def _read_stdin(limit: int) -> bytes:
    """Read all of standard input. Raises UsageError, also for more than `limit` bytes."""
    if sys.stdin.isatty():
        output.note("reading from the terminal; press Ctrl-D to finish")
    try:
        return inputs.read_limited(sys.stdin.buffer, limit)
    except OSError as error:
        raise UsageError(f"cannot read standard input: {error.strerror}") from None


def _warn_if_normalised(submissions: Sequence[Submission]) -> None:
    """Warn of the jobs whose text comes from Windows, and will be converted."""
    specs = [submission.spec for submission in submissions]
    converted = [spec for spec in specs if script.normalise_text(spec.command) != spec.command]
    if not converted:
        return

    distinct_names = list(dict.fromkeys(spec.name or "the command" for spec in converted))
    listed = ", ".join(distinct_names[:_MAX_NAMES])
    if len(distinct_names) > _MAX_NAMES:
        listed += f" and {len(distinct_names) - _MAX_NAMES} more"
    output.warning(f"{listed}: removed CRLF line endings or a byte order mark")


def build_from_options(args: Sequence[str], values: dict[str, Any]) -> Submission:
    """Build a submission from a command or script and the options of `add_job_options`. Warn of likely mistakes.

    The options `--idle-…` together form the one field `idle`. Each of them implies `--idle`.
    """
    command, default_name, arguments = _read_command(args)

    fields = {name: value for name, value in values.items() if not name.startswith("idle_")}
    for field in FIELDS.values():
        if field.shape is FieldShape.PAIRS:  # a repeatable KEY=VALUE option
            name = field.value
            fields[name] = dict(fields[name])
    fields["after"] = tuple(chain.from_iterable(fields["after"]))  # each --after may name several jobs
    fields["name"] = fields["name"] or default_name
    fields["arguments"] = arguments

    idle_values = {name.removeprefix("idle_"): value for name, value in values.items() if name.startswith("idle_")}
    # A value of 0 counts as given, although it equals False.
    has_idle_option = any(value is not None and value is not False for value in idle_values.values())
    if values["only_idle"] or has_idle_option:
        fields["idle"] = build_idle(idle_values)
    if values["each"] is not None:
        fields["each"] = _read_each(values["each"])
    if values["parameters"]:
        fields["grid"] = _parse_grid(values["parameters"])

    submission = build_submission(command, fields, Path.cwd())
    for mistake in find_mistakes(submission.spec, Path.cwd()):
        output.warning(mistake)
    return submission


def _parse_grid(parameters: Sequence[str]) -> dict[str, Sequence[str]]:
    """Parse the values of --grid, such as `lr=0.1,0.01`, into the choices of each parameter. Raises UsageError."""
    grid: dict[str, Sequence[str]] = {}
    for text in parameters:
        name, choices = arrays.parse_grid_parameter(text)
        if name in grid:
            raise UsageError(f"the parameter {name} is given twice", hint=f"write --grid {name}=VALUE,VALUE")
        grid[name] = choices
    return grid


def _read_command(args: Sequence[str]) -> tuple[str, str, Sequence[str]]:
    """Return the command or the script's text, a default job name, and the script's arguments. Raises UsageError."""
    if not args or tuple(args) == (COMMAND_MARKER,):
        raise UsageError(
            "a job needs a command, a script or a file", hint="gridtui job submit -- COMMAND, or SCRIPT, or -f FILE"
        )
    first, *rest = args
    if first == COMMAND_MARKER:
        command = " ".join(rest)
        return command, parsers.suggest_command_name(command), ()

    path = Path(first)
    if not os.path.exists(first):  # `Path.exists` raises for a name that is too long
        raise UsageError(f"cannot find script {parsers.quote_input(first)}", hint="for a command, put `--` before it")
    arguments = [word for word in rest if word != COMMAND_MARKER]
    return script.read_script(path), parsers.suggest_name(path.name), arguments


def _read_each(file: str) -> tuple[str, ...]:
    """Return the items of --each: the lines of a file, or of standard input for `-`."""
    if file != "-":
        return document.read_items(Path(file))
    return decode_items(_read_stdin(MAX_ITEM_FILE_BYTES), "standard input")


async def _submit(
    fleet: FleetCore, submissions: Sequence[Submission], printed_numbers: list[int], wait: bool, as_json: bool
) -> int:
    """Put the submissions into the queue, then wait for them or leave them. Return the exit status.

    Their numbers are appended to `printed_numbers`, so that the caller knows after Ctrl-C whether they were submitted.
    """
    import asyncio

    fleet.jobs.on_warning = output.warning
    has_dispatcher = fleet.jobs.dispatcher_info() is not None
    hands_over = not has_dispatcher and not wait and visits.is_interactive()
    submissions = await install_requirements(fleet, submissions)

    async with _defer_interrupt():
        # `detach` only marks the jobs for a handover. `visits.detach` below sends them to the nodes.
        numbers = await fleet.job_system.submitter.submit_all(submissions, detach=hands_over)
        prints_json_later = as_json and wait  # the output must be a single JSON document
        if not prints_json_later:
            _print_numbers(numbers, submissions, as_json)
        output.flush()
        printed_numbers += numbers
    await asyncio.sleep(0)  # deliver a postponed Ctrl-C

    is_single_job = len(submissions) == 1 and not (submissions[0].array or submissions[0].each)
    shows_log = wait and is_single_job
    for number, submission in zip(numbers, submissions, strict=True):
        await _warn_of_files(fleet, number, submission, shows_log=shows_log)

    if wait:
        from .wait import wait_for_jobs

        ids = [JobId(number) for number in numbers]
        return await wait_for_jobs(fleet, ids, as_json=as_json, is_live=shows_log)

    if hands_over:
        await visits.detach(fleet, numbers)
    await fleet.close()
    if not has_dispatcher and not hands_over:
        _note_missing_dispatcher(fleet, submissions)
    return exits.OK


def _print_numbers(numbers: Sequence[int], submissions: Sequence[Submission], as_json: bool) -> None:
    if not as_json:
        output.data("\n".join(str(number) for number in numbers))
        return
    entries = [
        {"number": number, "name": submission.spec.name, "jobs": submission.count}
        for number, submission in zip(numbers, submissions, strict=True)
    ]
    output.document({"schema": 1, "submissions": entries}, ascii_only=True)


async def _warn_of_files(fleet: FleetCore, number: int, submission: Submission, *, shows_log: bool) -> None:
    """Warn of files that the submission `number` will not find on its node.

    `shows_log` says that the job's output will be shown.
    """
    import asyncio

    if submission.spec.project or submission.spec.inputs:
        stored_spec = fleet.job_system.queues.own.spec(number)
        await asyncio.to_thread(_report_files, stored_spec)
        # The job may name files of its project by absolute paths, which a node lacks. If it runs in a workspace (a copy
        # of the project that stays on the node), its log has the same warning.
        is_warned_in_log = shows_log and uses_workspace(stored_spec)
        if not is_warned_in_log:
            await asyncio.to_thread(projects.warn_of_paths, stored_spec, submission.each)
    if not submission.spec.project and not _runs_only_here(fleet, submission.spec):
        # Without a project, the job may have an absolute path into the current folder, which is not sent.
        await asyncio.to_thread(projects.warn_of_current_folder, submission.spec, submission.each)


def _note_missing_dispatcher(fleet: FleetCore, submissions: Sequence[Submission]) -> None:
    """Say that nothing starts the submitted jobs yet, and name the schedulers that do not know of them."""
    from ...jobs.dispatch.routing import EngineRouter

    router = EngineRouter(fleet.job_view)
    engines = {router.engine_for(submission.spec) for submission in submissions}
    schedulers = " or ".join(sorted(engine for engine in engines if is_scheduler(engine)))

    text = "no dispatcher is running; start gridtui job dispatch, gridtui job wait or the dashboard"
    if schedulers:
        text = f"not sent to {schedulers} yet: {text}"
    output.note(text)


def _runs_only_here(fleet: FleetCore, spec: Spec) -> bool:
    """Whether this machine is the only node that a job can get."""
    from ...jobs.dispatch.routing import find_candidates

    if is_scheduler(fleet.jobs.engine_for(spec)):
        return False
    view = fleet.job_view
    return all(view.nodes[name].local for name in find_candidates(view, spec.where))


def _report_files(spec: Spec) -> None:
    """Say if git has failed for a submitted job, and which secret files it does not get."""
    projects.warn_of_git(spec)
    text = projects.describe_secret_files(spec)
    if text:
        output.note(text)


async def install_requirements(fleet: FleetCore, submissions: Sequence[Submission]) -> Sequence[Submission]:
    """Create on the nodes the Python environments that submissions require, and return submissions that use them."""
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
    """Hold back Ctrl-C during the block, so that jobs are never stored without their numbers being printed.

    SIGINT is blocked, and so stays pending. The queue looks for a pending one before it commits. Reading the job's
    input files before that can take minutes, so the signal is let through at intervals whenever the event loop is free.
    """
    import asyncio

    async def poll_interrupt() -> None:
        while True:
            await asyncio.sleep(_SIGNAL_INTERVAL)
            # A pending signal is delivered in the moment between these two calls.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    polling = asyncio.create_task(poll_interrupt())
    try:
        yield
    finally:
        polling.cancel()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
