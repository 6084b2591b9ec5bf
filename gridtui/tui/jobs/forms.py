"""The dialogs that submit jobs and download their results."""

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
"""Per submission from the form: the queue's transaction holds up the screen."""
PREVIEW_DELAY = 0.15
"""Seconds without typing before the preview reads files and asks nodes."""
PREVIEW_LIFETIME = 10.0
"""Seconds for which the eligible nodes are reused while the requirements stay the same."""
EVERYTHING = "logs and files"
LOGS_ONLY = "only logs"


def _current_directory() -> Path:
    try:
        return Path.cwd()
    except OSError:
        raise UsageError("the current directory no longer exists", hint="start gridtui in another one") from None


def _complete_inputs(typed: str) -> list[Completion]:
    head, blank, last = typed.rpartition(" ")
    return [
        replace(completion, text=head + blank + completion.text.replace(" ", "\\ "))
        for completion in complete_path(last)
    ]


def _complete_options(typed: str) -> list[Completion]:
    head, blank, last = typed.rpartition(" ")
    return [Completion(head + blank + field.flag, field.flag) for field in FIELDS.values() if last]


class SubmitForm:
    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._submitted: list[tuple[int, Submission]] = []
        self._previewed: tuple[Spec | None, float, list[Span]] = (None, 0.0, [])

    def open(self, arguments: str = "", node: str = "", gpu: str = "") -> None:
        """`arguments` is a command, or `-f FILE`. `node` and `gpu` preselect a card."""
        context = self._context
        index = context.selection_index
        command, file = ("", arguments[3:].strip()) if arguments.startswith("-f ") else (arguments, "")
        # The demo also has a real node.
        default = "@simulated" if any(map(is_simulated, context.fleet.nodes.values())) else ""
        engines = configured_engines(context.fleet.settings.jobs, context.fleet.nodes)
        engine_field = FormField(
            "engine",
            hint=f"as configured; or {', '.join(engines)}",
            complete=lambda typed: [Completion(name, name) for name in engines if typed],
        )
        cluster = any(map(is_scheduler, engines))
        examples = "--engine-option KEY=VALUE" if cluster else "--after 12 --network"
        fields = (
            FormField("command", command, "shell command"),
            FormField(
                "where",
                node or context.fleet.fold(context.marks.names) or default,
                "any node; or a selection such as @render & cpus>=8",
                complete=lambda typed: completion.complete(typed, index),
            ),
            FormField("name", hint="the command's name"),
            FormField("cpus", hint="1"),
            FormField("memory", hint="no limit; or a size such as 8G"),
            FormField("gpus", "1" if gpu else "", "0"),
            FormField("wall", hint="no time limit; or a duration such as 2h30m"),
            FormField("array", hint="one job; or indices for $GRIDTUI_INDEX such as 1-100"),
            FormField("inputs", hint="local files and directories to send", complete=_complete_inputs),
            FormField("outputs", hint="files to fetch at the end, such as *.png"),
            FormField("project", hint="none; or . to run in this folder, like `gridtui run`", complete=complete_path),
            *([engine_field] if cluster else []),
            FormField(
                "options",
                gpu and f"--gpu-id {gpu}",
                hint=f"others, such as --retries 2 {examples}",
                complete=_complete_options,
            ),
            FormField("file", file, "a YAML job file instead of a command", complete=complete_path),
        )
        context.app.push_screen(FormScreen("Submit a job", fields, self._submit, self._preview), self._closed)

    async def _parse(self, values: FormValues, warnings: list[str]) -> list[Submission]:
        submissions = await asyncio.to_thread(parse_form, values, _current_directory(), warnings.append)
        count = sum(submission.count for submission in submissions)
        if count > MAX_JOBS:
            raise UsageError(f"too many jobs: {count:,}, the limit is {MAX_JOBS:,}", hint="use `gridtui job submit`")
        engine_for = self._context.queue.jobs.engine_for
        return [
            submission.for_engine(engine_for(submission.spec), warnings.append) if submission.sbatch else submission
            for submission in submissions
        ]

    async def _preview(self, values: FormValues) -> Sequence[Span]:
        await asyncio.sleep(PREVIEW_DELAY)
        warnings: list[str] = []
        if not values["command"] and not values["file"]:
            values = {**values, "command": "true"}
        submissions = await self._parse(values, warnings)
        first = submissions[0].spec
        lines = [(warning, "warning") for warning in warnings[:2]]
        count = sum(submission.count for submission in submissions)
        if count > 1:
            lines.append((f"{count:,} jobs" + (f"; the first is {first.name}" if submissions[1:] else ""), "text"))
        # Only these fields decide the placement.
        spec = Spec("true", where=first.where, needs=first.needs, sandbox=first.sandbox, idle=first.idle)
        spec = replace(spec, licences=first.licences, engine=first.engine, engine_options=first.engine_options)
        if spec != self._previewed[0] or time.monotonic() > self._previewed[1] + PREVIEW_LIFETIME:
            described = await self._describe_nodes(spec)
            self._previewed = spec, time.monotonic(), described
        return [*lines, *self._previewed[2]]

    async def _describe_nodes(self, spec: Spec) -> list[Span]:
        fleet = self._context.fleet
        if spec.where and not fleet.selector.select(spec.where):
            return [(f"no node matches `{spec.where}` now: the job would wait", "warning")]
        jobs = self._context.queue.jobs
        try:
            rows = placement.group_nodes(await jobs.preview(spec), spec.where, fleet.fold)
        except EngineError as error:
            return [(f"the job would wait: {error}", "warning")]
        noun = f"{notable_engine(jobs.engine_for(spec))} node".lstrip()
        first = (f"no {noun} can start it now: the job would wait", "warning")
        names = placement.list_eligible(rows)
        if names:
            first = (f"{plural(len(names), noun)} can start it now: {fleet.fold(names)}", "ok")
        others = [(f"✖ {fit(row.folded, 24).rstrip()}: {row.reason}", "dim") for row in rows if row.answer == "no"]
        return [(fit(line, 74).rstrip(), role) for line, role in (first, *others[:2])]

    async def _submit(self, values: FormValues) -> None:
        context = self._context
        submissions: Sequence[Submission] = await self._parse(values, [])
        if any(submission.requirements for submission in submissions):  # takes minutes, and may ask for a passphrase
            raise UsageError("cannot install `requirements` from the dashboard", hint="use `gridtui job submit`")
        for submission in submissions:
            withheld = await asyncio.to_thread(describe_withheld, submission.spec)
            if withheld:
                context.app.warn(withheld)
        jobs = context.queue.jobs
        before = jobs.on_warning
        jobs.on_warning = context.app.warn
        try:
            self._submitted = list(zip(await jobs.submit_all(submissions), submissions, strict=True))
        finally:
            jobs.on_warning = before
        context.queue.invalidate()

    def _closed(self, values: FormValues | None) -> None:
        if not self._submitted:
            return
        (number, first), *others = self._submitted
        navigator = self._context.navigator
        self._context.app.notify(
            f"submitted jobs {number} to {others[-1][0]}" if others else f"submitted job {number}", timeout=3
        )
        if others:
            navigator.open_jobs()
        elif first.array or first.each:
            navigator.open_array(number)
        else:
            navigator.open_job(JobId(number))


class DownloadForm:
    """Asks for a directory, then downloads in the background."""

    def __init__(self, context: DashboardContext, id: JobId, attempt: int | None) -> None:
        """`attempt` selects the log; None is the newest. Raises GridtuiError."""
        self._context = context
        self._id = id
        self._attempt = attempt
        jobs = self._jobs = context.queue.jobs
        some = jobs.list(numbers=[id.number], limit=1) if id.index is None else ()
        self._details = jobs.show(some[0].id if some else id)
        self._left = [attempt for attempt in jobs.leftovers([id]) if attempt.kept]

    def open(self) -> None:
        job = self._details.job
        spec = self._details.spec
        into = (spec.into or "job-{number}/{index}").replace("{number}", str(job.id.number))
        if job.id == self._id:
            into = os.path.normpath(into.replace("{index}", "" if job.id.index is None else str(job.id.index)))
        fields = [FormField("into", into, "a local directory", complete=complete_path)]
        if self._left and not self._context.read_only:
            fields.append(FormField("content", EVERYTHING, choices=(EVERYTHING, LOGS_ONLY)))
        self._context.app.push_screen(FormScreen(f"Download job {self._id}", fields, self._start, self._preview))

    async def _preview(self, values: FormValues) -> Sequence[Span]:
        job = self._details.job
        spec = self._details.spec
        if job.id == self._id:
            lines = [(f"Saves the log{'' if job.state in ENDED else ' so far'} as job-{job.id}.log.", "text")]
        else:
            lines = [(f"Saves the log of each started job as job-{self._id}.INDEX.log.", "text")]
        files = plural(sum(attempt.kept.files for attempt in self._left if attempt.kept), "file")
        nodes = self._context.fleet.fold({attempt.node for attempt in self._left})
        if values.get("content") == EVERYTHING:
            lines.append((f"Moves {files} from {nodes} to this machine.", "text"))
        elif self._left:
            lines.append((f"Leaves {files} on {nodes}{': read-only mode' * self._context.read_only}.", "warning"))
        if spec.outputs:
            lines.append((f"The outputs {' '.join(spec.outputs)} go to {spec.into} when a job ends.", "text"))
        return [*lines, ("Local files are never replaced.", "dim")]

    async def _start(self, values: FormValues) -> None:
        into = FIELDS["into"].read(values["into"], _current_directory())
        self._context.app.run_worker(self._download(into, values.get("content") == EVERYTHING), group="job-download")

    async def _download(self, into: str, files: bool) -> None:
        context = self._context
        title = f"download job {self._id}"
        slow = context.app.set_timer(1, lambda: context.app.notify(f"downloading job {self._id} in the background"))
        try:
            result = await download(self._jobs, self._id, into, files, self._attempt)
        except GridtuiError as error:
            context.activity.record_change(title, (), str(error))
            context.app.warn(error)
        else:
            context.activity.record_change(f"{title} to {into}", sorted(result.nodes), result.errors)
            message = plain(_describe_download(self._id, result))
            context.app.notify(message, severity="warning" if result.errors else "information", timeout=8)
        slow.stop()
        context.queue.invalidate()


def _describe_download(id: JobId, result: JobDownload) -> str:
    parts = ["nothing downloaded"]
    if result.directories:
        what = " and ".join(plural(n, noun) for n, noun in ((result.logs, "log"), (result.files, "file")) if n)
        parts = [f"downloaded {what} to {os.path.commonpath(list(result.directories))}"]
    if result.renamed:
        parts.append(f"{result.renamed} renamed because the name was taken")
    if result.errors:
        parts.append(f"failed for {plural(len(result.errors), 'node')}: {next(iter(result.errors.values()))}")
    return f"job {id}: {'; '.join(parts)}"
