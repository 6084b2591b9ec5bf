"""Actions that change jobs or drain nodes. Each needs confirmation and is refused in read-only mode."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from ...errors import GridtuiError
from ...jobs.dispatch.routing import accepts_engine
from ...jobs.model import ENDED, PLACED, Job, JobId, JobState
from ...jobs.summaries import describe_refusals
from ...model.engines import is_scheduler
from ..context import DashboardContext
from ..kit import text
from ..kit.dialogs import confirm
from ..kit.text import Span
from ..page import DetailPage

DRAIN_REASON = "from the dashboard"
PRIORITY_STEP = 10
MAX_PRIORITY = 1000
_LIVE = frozenset(JobState) - ENDED
_NEEDED_STATES: Mapping[str, Collection[JobState]] = {
    "cancel": _LIVE,
    "retry_job": ENDED - {JobState.SUCCEEDED},
    "hold": _LIVE - {JobState.HELD},
    "release": {JobState.HELD, JobState.FROZEN},
    "raise_priority": _LIVE,
    "lower_priority": _LIVE,
    "download_job": PLACED | ENDED,
    "mark_failed": {JobState.FAILED, JobState.LOST},
    "open_job": frozenset(JobState),
    "why": _LIVE,
}
"""An action applies if a selected job is in one of these states."""

MessageCallback = Callable[[str, str], None]
"""Receives a message and its style role."""


def confirm_change(
    context: DashboardContext,
    title: str,
    lines: Sequence[Span],
    change: Callable[[], str],
    on_message: MessageCallback,
    names: Sequence[str] = (),
) -> None:
    """Ask for confirmation, call `change`, and record the message that it returns in the activity log, for the nodes `names`."""

    async def apply() -> None:
        try:
            done = await context.queue.jobs.when_unlocked(change)
        except GridtuiError as error:
            context.activity.record_change(f"{title} {lines[0][0]}", names, str(error))
            on_message(str(error), "critical")
        else:
            context.activity.record_change(done, names)
            on_message(done, "ok")
        context.queue.invalidate()

    def start() -> None:
        context.app.run_worker(apply(), group="job change")

    confirm(context.app, title, lines, start, lambda: on_message("nothing was changed", "text"))


def toggle_drain(context: DashboardContext, node: str, on_message: MessageCallback) -> None:
    """Drain a node, or undrain it if it is drained or quarantined. The change is then forwarded to the node's engines."""
    queue = context.queue
    page = context.app.screen
    engines = ""
    known = queue.availability.get(node)
    drain = known is None or not (known.drained or known.quarantined or known.wrong_results)
    with queue.reading():
        host = context.fleet.nodes.get(node)
        engines = " or ".join(
            name for name in queue.jobs.engine_names() if is_scheduler(name) and accepts_engine(host, name)
        )
    if drain:
        done = f"{text.plain(node)} is drained; its running jobs continue"
        lines = [(node, "strong"), ("The node gets no new jobs; running jobs continue.", "text")]
    else:
        done = f"{text.plain(node)} accepts jobs again"
        lines = [(done, "strong"), *([(f"excluded: {text.plain(known.why)}", "dim")] if known and known.why else [])]
    if engines:
        lines.append((f"This also {'closes' if drain else 'opens'} it in {engines}, for all users.", "warning"))

    async def forward() -> None:
        try:
            refusals = await queue.jobs.forward_drain([node], drain, DRAIN_REASON)
        except GridtuiError as error:
            refusals = {node: str(error)}
        if refusals:
            context.activity.record_change(f"{'drain' if drain else 'undrain'} {node} in {engines}", [node], refusals)
        message = "".join(describe_refusals(refusals, drain, "".join)) or done
        if page.is_attached and page.is_current:
            on_message(message, "critical" if refusals else "ok")
        elif refusals:  # the answer can take longer than the user stays
            context.app.warn(message)

    def change() -> str:
        queue.jobs.drain(node, DRAIN_REASON) if drain else queue.jobs.undrain(node)
        if not engines:
            return done
        context.app.run_worker(forward(), group="drain")
        return f"{text.plain(node)} is {'drained' if drain else 'undrained'} in this queue; asking {engines}"

    confirm_change(context, f"{'Drain' if drain else 'Undrain'} this node?", lines, change, on_message, [node])


class JobPage(DetailPage):
    """A page on which a job can be selected and changed."""

    VERTICAL_BREAKPOINTS = [(0, "-tiny"), (9, "-short"), (16, "-tall"), (30, "-high")]  # noqa: RUF012 - Textual's declaration
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (100, "-wide")]  # noqa: RUF012 - Textual's declaration

    # ---- for subclasses ----

    def selected_subject(self) -> tuple[JobId, str, int] | None:
        """The id, name and priority of the selection. An id without an index means the whole submission."""
        raise NotImplementedError

    def selected_job(self) -> Job | None:
        """The selected job; None for a whole array."""
        raise NotImplementedError

    def selected_states(self) -> Collection[JobState]:
        job = self.selected_job()
        return () if job is None else (job.state,)

    def selected_node(self) -> str:
        job = self.selected_job()
        return "" if job is None else job.node

    def explain_no_node(self) -> str:
        return "this job has no node"

    selected_attempt: int | None = None
    """The attempt that the user selected; None for the newest."""

    # ---- actions ----

    def applies(self, action: str) -> bool:
        job = self.selected_job()
        if action == "drain":
            return bool(self.selected_node())
        if action in ("show_node", "shell", "mark"):
            return self.selected_node() in self.context.fleet.nodes
        if job is not None and (action == "download_job" or (action == "retry_job" and job.state is JobState.QUEUED)):
            return job.attempt > 0  # a retry skips the delay after a failed attempt
        return action not in _NEEDED_STATES or any(state in _NEEDED_STATES[action] for state in self.selected_states())

    def action_download_job(self) -> None:
        from .forms import DownloadForm

        subject = self.selected_subject()
        if subject is None:
            return
        if not self.applies("download_job"):
            self.show_message("nothing to download: the job has not started", "text")
            return
        try:
            DownloadForm(self.context, subject[0], self.selected_attempt).open()
        except GridtuiError as error:
            self.show_message(str(error))

    def _change(
        self, title: str, lines: Sequence[str], apply: Callable[[list[JobId]], Sequence[JobId]], done: str
    ) -> None:
        subject = self.selected_subject()
        if subject is None:
            return
        id, name, _ = subject

        def change() -> str:
            count = len(apply([id]))
            return (
                f"{count:,} job{'' if count == 1 else 's'} {done}: {self._job_title(id, name)}"
                if count
                else f"nothing to change: no job {done}"
            )

        question = [(self._job_title(id, name), "strong"), *((line, "text") for line in lines)]
        confirm_change(self.context, title, question, change, self.show_message)

    def _job_title(self, id: JobId, name: str) -> str:
        return f"{self.describe_id(id)} {text.plain(name)}".rstrip()

    def describe_id(self, id: JobId) -> str:
        """The name of a job in confirmation dialogs."""
        return f"job {id}"

    def action_cancel(self) -> None:
        lines = ["Running jobs are terminated; waiting jobs leave the queue."]
        self._change("Cancel this job?", lines, lambda ids: self.context.queue.jobs.cancel(ids), "cancelled")

    def action_retry_job(self) -> None:
        lines = ["Failed, lost and cancelled jobs are queued again."]
        self._change("Retry this job?", lines, lambda ids: self.context.queue.jobs.retry(ids), "queued again")

    def action_hold(self) -> None:
        lines = ["Waiting jobs do not start until released; running jobs are paused."]
        self._change("Hold this job?", lines, lambda ids: self.context.queue.jobs.hold(ids), "held")

    def action_release(self) -> None:
        self._change("Release this job?", [], lambda ids: self.context.queue.jobs.release(ids), "released")

    def action_raise_priority(self) -> None:
        self._prioritise(PRIORITY_STEP)

    def action_lower_priority(self) -> None:
        self._prioritise(-PRIORITY_STEP)

    def _prioritise(self, step: int) -> None:
        subject = self.selected_subject()
        if subject is None:
            return
        id, name, before = subject
        after = max(-MAX_PRIORITY, min(MAX_PRIORITY, before + step))
        # The priority belongs to the submission, even if a single element is selected.
        submission = JobId(id.number)
        lines = [(self._job_title(submission, name), "strong"), (f"priority {before} becomes {after}", "text")]

        def change() -> str:
            self.context.queue.jobs.prioritise([submission], after)
            return f"{self._job_title(submission, name)}: priority {after}"

        confirm_change(self.context, "Change the priority?", lines, change, self.show_message)

    def action_drain(self) -> None:
        node = self.selected_node()
        if node:
            toggle_drain(self.context, node, self.show_message)
        else:
            self.show_message(self.explain_no_node(), "text")

    def _node(self) -> str | None:
        """The selected job's node. If there is none, show the reason."""
        node = self.selected_node()
        if not node:
            self.show_message(self.explain_no_node(), "text")
        elif node not in self.context.fleet.nodes:
            self.show_message(f"{text.plain(node)} is not in this inventory")
        else:
            return node
        return None

    def action_show_node(self) -> None:
        name = self._node()
        if name is not None:
            self.context.navigator.open_node(name)

    def action_shell(self) -> None:
        name = self._node()
        if name is not None:
            self.context.shells.open([name])

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
