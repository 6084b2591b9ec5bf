"""The dialogs that submit jobs and download their results.

A submission is a single job or an array of jobs, and a spec is what each of its jobs runs and needs. An engine runs the
jobs: gridtui itself over SSH, or a scheduler such as Slurm. The preview is the text below a form's fields, which is
updated while the user types. Its lines are spans: a text and the name of its style. `fleet.fold` shortens a list of
node names, as in `web[1-3]`.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ...errors import EngineError, GridtuiError, UsageError
from ...jobs.files.download import JobDownload, download
from ...jobs.model import ENDED, JobId, Spec
from ...jobs.spec import FIELDS, Submission
from ...jobs.spec.form import parse_form
from ...jobs.staging.secret_files import describe_withheld
from ...jobs.summaries import notable_engine
from ...model.engines import is_scheduler
from ...settings import configured_engines
from ..context import DashboardContext
from ..fleet import completion
from ..kit.completion import Completion, complete_path
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.text import Span, fit, plain, plural
from ..shells import is_simulated
from . import placement

MAX_JOBS = 100_000
"""The most jobs that the form submits at once, because the screen freezes during the queue's transaction."""
PREVIEW_DELAY = 0.15
"""Seconds without typing before the preview reads files and asks nodes."""
PREVIEW_LIFETIME = 10.0
"""Seconds for which the eligible nodes are reused while the requirements stay the same."""
PREVIEW_WIDTH = 74
EVERYTHING = "logs and files"
LOGS_ONLY = "only logs"


def _current_directory() -> Path:
    try:
        return Path.cwd()
    except OSError:
        raise UsageError("the current directory no longer exists", hint="start gridtui in another one") from None


def _complete_inputs(typed: str) -> list[Completion]:
    """Complete the last of several paths. Spaces separate the paths, so those within a path are escaped."""
    head, blank, last_word = typed.rpartition(" ")
    completions = []
    for path in complete_path(last_word):
        escaped = path.text.replace(" ", "\\ ")
        completions.append(replace(path, text=head + blank + escaped))
    return completions


def _complete_options(typed: str) -> list[Completion]:
    """Offer all flags of `job submit` for the last word, once the user has begun to type it.

    The form itself leaves out those that do not match what was typed.
    """
    head, blank, last_word = typed.rpartition(" ")
    if not last_word:
        return []
    return [Completion(text=head + blank + field.flag, word=field.flag) for field in FIELDS.values()]


def _truncate(text: str, width: int) -> str:
    """Sanitise a text, and cut it to at most `width` cells."""
    return fit(text, width).rstrip()  # `fit` also pads a short text


def _keep_requirements(spec: Spec) -> Spec:
    """Return a spec with only the fields that decide which nodes can run a job. Its command is a placeholder."""
    requirements = Spec("true", where=spec.where, needs=spec.needs, sandbox=spec.sandbox, idle=spec.idle)
    return replace(requirements, licences=spec.licences, engine=spec.engine, engine_options=spec.engine_options)


class SubmitForm:
    """The form that submits jobs. Its preview says which nodes could start them now."""

    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._submitted: list[tuple[int, Submission]] = []
        """What the form has submitted, each with its job number."""
        # The latest preview of the nodes, which is reused while the requirements stay the same.
        self._previewed_spec: Spec | None = None
        self._previewed_at = 0.0
        self._previewed_nodes: list[Span] = []

    def open(self, arguments: str = "", node: str = "", gpu: str = "") -> None:
        """Show the form. `arguments` is a command, or `-f FILE`. `node` and `gpu` preselect a graphics card."""
        command = arguments
        file = ""
        if arguments.startswith("-f "):
            command = ""
            file = arguments.removeprefix("-f ").strip()

        fields = (
            FormField("command", command, hint="shell command"),
            self._build_where_field(node),
            FormField("name", hint="the command's name"),
            FormField("cpus", hint="1"),
            FormField("memory", hint="no limit; or a size such as 8G"),
            FormField("gpus", value="1" if gpu else "", hint="0"),
            FormField("wall", hint="no time limit; or a duration such as 2h30m"),
            FormField("array", hint="one job; or indices for $GRIDTUI_INDEX such as 1-100"),
            FormField("inputs", hint="local files and directories to send", complete=_complete_inputs),
            FormField("outputs", hint="files to fetch at the end, such as *.png"),
            FormField("project", hint="none; or . to run in this folder, like `gridtui run`", complete=complete_path),
            *self._build_engine_and_options_fields(gpu),
            FormField("file", file, hint="a YAML job file instead of a command", complete=complete_path),
        )
        form = FormScreen("Submit a job", fields, submit=self._submit, preview=self._preview)
        self._context.app.push_screen(form, self._show_submitted)

    def _build_where_field(self, node: str) -> FormField:
        """Return the field that selects the nodes. It starts with `node`, or else with the marked nodes."""
        context = self._context
        known_names = context.selection_index
        selection = node or context.fleet.fold(context.marks.names)
        if not selection and any(map(is_simulated, context.fleet.nodes.values())):
            selection = "@simulated"  # this is the demo, whose jobs should stay off its one real node
        return FormField(
            "where",
            selection,
            hint="any node; or a selection such as @render & cpus>=8",
            complete=lambda typed: completion.complete(typed, known_names),
        )

    def _build_engine_and_options_fields(self, gpu: str) -> list[FormField]:
        """Return the field for further options, and before it one for the engine if a scheduler is configured.

        If `gpu` is the id of a graphics card, the options start with a request for that card.
        """
        fleet = self._context.fleet
        engines = configured_engines(fleet.settings.jobs, fleet.nodes)

        def complete_engine(typed: str) -> list[Completion]:
            if not typed:
                return []
            return [Completion(name, name) for name in engines]

        fields = []
        examples = "--after 12 --network"
        if any(map(is_scheduler, engines)):
            choices = ", ".join(engines)
            fields.append(FormField("engine", hint=f"as configured; or {choices}", complete=complete_engine))
            examples = "--engine-option KEY=VALUE"

        options = f"--gpu-id {gpu}" if gpu else ""
        hint = f"others, such as --retries 2 {examples}"
        fields.append(FormField("options", options, hint=hint, complete=_complete_options))
        return fields

    async def _parse(self, values: FormValues, warnings: list[str]) -> list[Submission]:
        """Turn the form's values into submissions, and append to `warnings`. Raises GridtuiError."""
        submissions = await asyncio.to_thread(parse_form, values, _current_directory(), warnings.append)
        count = sum(submission.count for submission in submissions)
        if count > MAX_JOBS:
            raise UsageError(f"too many jobs: {count:,}, the limit is {MAX_JOBS:,}", hint="use `gridtui job submit`")

        # What the #SBATCH lines of a script mean depends on the engine that runs it.
        jobs = self._context.queue.jobs
        adapted = []
        for submission in submissions:
            if submission.sbatch:  # its script has #SBATCH options for which gridtui has no equivalent
                engine = jobs.engine_for(submission.spec)
                adapted.append(submission.for_engine(engine, warnings.append))
            else:
                adapted.append(submission)
        return adapted

    async def _preview(self, values: FormValues) -> Sequence[Span]:
        """Return the warnings, the number of jobs, and the nodes that could start the first job."""
        await asyncio.sleep(PREVIEW_DELAY)  # a further key cancels this preview and starts another
        if not values["command"] and not values["file"]:
            values = {**values, "command": "true"}  # so that the preview works before a command is typed
        warnings: list[str] = []
        submissions = await self._parse(values, warnings)
        first_spec = submissions[0].spec

        lines = [(warning, "warning") for warning in warnings[:2]]
        count = sum(submission.count for submission in submissions)
        if count > 1:
            summary = f"{count:,} jobs"
            if len(submissions) > 1:
                summary += f"; the first is {first_spec.name}"
            lines.append((summary, "text"))

        spec = _keep_requirements(first_spec)
        if spec != self._previewed_spec or time.monotonic() > self._previewed_at + PREVIEW_LIFETIME:
            self._previewed_nodes = await self._describe_nodes(spec)
            self._previewed_spec = spec
            self._previewed_at = time.monotonic()
        return [*lines, *self._previewed_nodes]

    async def _describe_nodes(self, spec: Spec) -> list[Span]:
        """Say which nodes could start a job now, and name the two most common obstacles of the others."""
        fleet = self._context.fleet
        if spec.where and not fleet.selector.select(spec.where):
            return [(f"no node matches `{spec.where}` now: the job would wait", "warning")]
        jobs = self._context.queue.jobs
        try:
            explanations = await jobs.preview(spec)
            rows = placement.group_nodes(explanations, spec.where, fleet.fold)
        except EngineError as error:
            return [(f"the job would wait: {error}", "warning")]

        engine = notable_engine(jobs.engine_for(spec))  # empty if gridtui runs the job itself
        noun = f"{engine} node" if engine else "node"
        eligible = placement.list_eligible(rows)
        if eligible:
            count = plural(len(eligible), noun)
            lines = [(f"{count} can start it now: {fleet.fold(eligible)}", "ok")]
        else:
            lines = [(f"no {noun} can start it now: the job would wait", "warning")]

        # Each row has the nodes that cannot start the job for the same reason. The largest rows come first.
        obstacles = [row for row in rows if row.answer == "no"]
        for row in obstacles[:2]:
            nodes = _truncate(row.folded, width=24)  # the names in short form
            lines.append((f"✖ {nodes}: {row.reason}", "dim"))
        return [(_truncate(line, PREVIEW_WIDTH), role) for line, role in lines]

    async def _submit(self, values: FormValues) -> None:
        """Add the jobs to the queue. Raises GridtuiError, which the form shows."""
        context = self._context
        submissions: Sequence[Submission] = await self._parse(values, warnings=[])
        if any(submission.requirements for submission in submissions):
            # These are Python packages. Installing them takes minutes, and may ask for a passphrase.
            raise UsageError("cannot install `requirements` from the dashboard", hint="use `gridtui job submit`")
        for submission in submissions:
            # Files that were once given to `--secret-file` are left out of a job's folders. Warn about them.
            withheld = await asyncio.to_thread(describe_withheld, submission.spec)
            if withheld:
                context.app.warn(withheld)

        jobs = context.queue.jobs
        # Show the warnings of this submission as notifications.
        previous_callback = jobs.on_warning
        jobs.on_warning = context.app.warn
        try:
            numbers = await jobs.submit_all(submissions)
            self._submitted = list(zip(numbers, submissions, strict=True))
        finally:
            jobs.on_warning = previous_callback
        context.queue.invalidate()  # the screens read the queue again without delay

    def _show_submitted(self, values: FormValues | None) -> None:
        """Report what the form has submitted, if anything, and open its screen. Called when the form closes."""
        if not self._submitted:
            return
        app = self._context.app
        navigator = self._context.navigator
        number, submission = self._submitted[0]

        if len(self._submitted) > 1:
            last_number, _ = self._submitted[-1]
            app.notify(f"submitted jobs {number} to {last_number}", timeout=3)
            navigator.open_jobs()
            return

        app.notify(f"submitted job {number}", timeout=3)
        is_array = submission.array or submission.each  # one job for each index, or for each item
        if is_array:
            navigator.open_array(number)
        else:
            navigator.open_job(JobId(number))


class DownloadForm:
    """The form that asks for a directory, and then downloads the logs and files of a job or an array."""

    def __init__(self, context: DashboardContext, id: JobId, attempt: int | None) -> None:
        """Read the job from the queue. Raises GridtuiError.

        `attempt` selects the run whose log is saved. None is the newest.
        """
        self._context = context
        self._id = id
        self._attempt = attempt
        self._jobs = context.queue.jobs

        example_id = id
        if id.index is None:  # a single job, or a whole array
            first_jobs = self._jobs.list(numbers=[id.number], limit=1)
            if first_jobs:
                example_id = first_jobs[0].id
        self._details = self._jobs.show(example_id)
        """The job itself, or the first element if `id` is a whole array."""
        self._leftovers = [attempt for attempt in self._jobs.leftovers([id]) if attempt.kept]
        """The attempts that have left files on their nodes."""

    @property
    def _is_single_job(self) -> bool:
        """Whether one job is downloaded, and not a whole array."""
        return self._details.job.id == self._id

    def open(self) -> None:
        """Show the form, with the job's own output directory as the suggestion."""
        job_id = self._details.job.id
        template = self._details.spec.into or "job-{number}/{index}"
        into = template.replace("{number}", str(job_id.number))
        if self._is_single_job:  # for an array, `{index}` stays, and is replaced for each job during the download
            index = "" if job_id.index is None else str(job_id.index)
            into = os.path.normpath(into.replace("{index}", index))

        fields = [FormField("into", into, hint="a local directory", complete=complete_path)]
        if self._leftovers and not self._context.read_only:
            fields.append(FormField("content", EVERYTHING, choices=(EVERYTHING, LOGS_ONLY)))
        form = FormScreen(f"Download job {self._id}", fields, submit=self._start, preview=self._preview)
        self._context.app.push_screen(form)

    async def _preview(self, values: FormValues) -> Sequence[Span]:
        """Say what the download would do."""
        job = self._details.job
        spec = self._details.spec
        if self._is_single_job:
            log = "log" if job.state in ENDED else "log so far"
            lines = [(f"Saves the {log} as job-{job.id}.log.", "text")]
        else:
            lines = [(f"Saves the log of each started job as job-{self._id}.INDEX.log.", "text")]

        file_count = sum(attempt.kept.files for attempt in self._leftovers if attempt.kept)
        files = plural(file_count, "file")
        nodes = self._context.fleet.fold({attempt.node for attempt in self._leftovers})
        if values.get("content") == EVERYTHING:
            lines.append((f"Moves {files} from {nodes} to this machine.", "text"))
        elif self._leftovers:
            reason = ": read-only mode" if self._context.read_only else ""
            lines.append((f"Leaves {files} on {nodes}{reason}.", "warning"))

        if spec.outputs:
            patterns = " ".join(spec.outputs)
            lines.append((f"The outputs {patterns} go to {spec.into or spec.project} when a job ends.", "text"))
        lines.append(("Local files are never replaced.", "dim"))
        return lines

    async def _start(self, values: FormValues) -> None:
        """Check the directory, and start the download in the background."""
        # Read the directory in the same way as the option `--into` of `job submit`.
        into = FIELDS["into"].read(values["into"], _current_directory())
        with_files = values.get("content") == EVERYTHING
        self._context.app.run_worker(self._download(into, with_files), group="job-download")

    async def _download(self, into: str, with_files: bool) -> None:
        """Download into the directory `into`, and report the result as a notification and in the list of activity.

        If the download takes more than a second, say that it is still running.
        """
        context = self._context
        title = f"download job {self._id}"
        slow_notice = context.app.set_timer(
            1, lambda: context.app.notify(f"downloading job {self._id} in the background")
        )
        try:
            result = await download(self._jobs, self._id, into, with_files, self._attempt)
        except GridtuiError as error:
            context.activity.record_change(title, names=(), error=str(error))
            context.app.warn(error)
        else:
            context.activity.record_change(f"{title} to {into}", names=sorted(result.nodes), error=result.errors)
            message = plain(_describe_download(self._id, result))
            context.app.notify(message, severity="warning" if result.errors else "information", timeout=8)
        slow_notice.stop()
        context.queue.invalidate()  # the screens read the queue again without delay


def _describe_download(id: JobId, result: JobDownload) -> str:
    """Return the message for a finished download, as in `job 3: downloaded 1 log and 2 files to out`."""
    if result.directories:
        counts = []
        if result.logs:
            counts.append(plural(result.logs, "log"))
        if result.files:
            counts.append(plural(result.files, "file"))
        what = " and ".join(counts)
        directory = os.path.commonpath(list(result.directories))
        message = f"downloaded {what} to {directory}"
    else:
        message = "nothing downloaded"

    if result.renamed:
        message += f"; {result.renamed} renamed because the name was taken"
    if result.errors:
        nodes = plural(len(result.errors), "node")
        first_error = next(iter(result.errors.values()))
        message += f"; failed for {nodes}: {first_error}"
    return f"job {id}: {message}"
