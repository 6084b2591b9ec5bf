"""Actions that change jobs or drain nodes. Each needs confirmation and is refused in read-only mode.

A submission is what one `job submit` adds to the queue: a single job, or an array of jobs (its elements). A drained
node gets no new jobs. An engine runs the jobs: gridtui itself over SSH, or a scheduler such as Slurm. A role is the
name of a text style, such as "ok" or "critical". `queue.invalidate()` makes the screens read the queue again.
"""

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
RETRY_KEEPS_INPUTS = "Inputs that were already copied stay as they are."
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
    """Ask the user for confirmation, and then make a change to the queue in the background.

    `change` makes the change and returns a message about it. That message, or the error, goes to `on_message` and into
    the activity log, where it is filed under the nodes `names`. The first of the dialog's `lines` names what is
    changed.
    """

    async def apply() -> None:
        try:
            # If another process has locked the queue, this waits without blocking the screen.
            message = await context.queue.jobs.when_unlocked(change)
        except GridtuiError as error:
            subject, _role = lines[0]
            context.activity.record_change(f"{title} {subject}", names, error=str(error))
            on_message(str(error), "critical")
        else:
            context.activity.record_change(message, names)
            on_message(message, "ok")
        context.queue.invalidate()

    def start() -> None:
        context.app.run_worker(apply(), group="job change")

    confirm(context.app, title, lines, on_yes=start, on_no=lambda: on_message("nothing was changed", "text"))


def toggle_drain(context: DashboardContext, node: str, on_message: MessageCallback) -> None:
    """Drain a node after a confirmation, or undrain it if the queue already excludes it.

    The queue excludes a node that is drained, is in quarantine after failures, or has computed wrong results. The
    change is made in this queue first, and then forwarded to the schedulers that the node belongs to.
    """
    queue = context.queue
    page = context.app.screen
    restriction = queue.availability.get(node)
    is_excluded = restriction and (restriction.drained or restriction.quarantined or restriction.wrong_results)
    drain = not is_excluded
    verb = "drain" if drain else "undrain"
    schedulers = _name_schedulers(context, node)

    if drain:
        success = f"{text.plain(node)} is drained; its running jobs continue"
        lines = [(node, "strong"), ("The node gets no new jobs; running jobs continue.", "text")]
    else:
        success = f"{text.plain(node)} accepts jobs again"
        lines = [(success, "strong")]
        if restriction and restriction.why:
            lines.append((f"excluded: {text.plain(restriction.why)}", "dim"))
    if schedulers:
        effect = "closes" if drain else "opens"
        lines.append((f"This also {effect} it in {schedulers}, for all users.", "warning"))

    async def forward_to_schedulers() -> None:
        """Ask the schedulers to make the same change, and tell the user whether they did. Refusals are logged."""
        try:
            refusals = await queue.jobs.forward_drain([node], drain, DRAIN_REASON)
        except GridtuiError as error:
            refusals = {node: str(error)}
        if refusals:
            context.activity.record_change(f"{verb} {node} in {schedulers}", [node], error=refusals)

        # This gives one line for each reason, and `fold` joins the names of the nodes in a line. With only one node,
        # there is at most one name and one line, so neither join needs a separator.
        refusal_lines = describe_refusals(refusals, drained=drain, fold="".join)
        message = "".join(refusal_lines) or success
        if page.is_attached and page.is_current:
            on_message(message, "critical" if refusals else "ok")
        elif refusals:  # the user has left the page before the answer came
            context.app.warn(message)

    def change() -> str:
        """Make the change in this queue, start forwarding it, and return the message for the user."""
        if drain:
            queue.jobs.drain(node, DRAIN_REASON)
        else:
            queue.jobs.undrain(node)
        if not schedulers:
            return success
        context.app.run_worker(forward_to_schedulers(), group="drain")
        return f"{text.plain(node)} is {verb}ed in this queue; asking {schedulers}"

    confirm_change(context, f"{verb.capitalize()} this node?", lines, change, on_message, names=[node])


def _name_schedulers(context: DashboardContext, node: str) -> str:
    """Return the schedulers that may use a node, as in "slurm or htcondor".

    The result is empty if there are none, or if the queue cannot be read.
    """
    queue = context.queue
    schedulers = []
    with queue.reading():  # catches the errors of the queue
        host = context.fleet.nodes.get(node)
        schedulers = [name for name in queue.jobs.engine_names() if is_scheduler(name) and accepts_engine(host, name)]
    return " or ".join(schedulers)


class JobPage(DetailPage):
    """A page on which a job can be selected and changed."""

    # Textual sets these CSS classes by the size of the screen. It declares both lists without ClassVar.
    VERTICAL_BREAKPOINTS = [(0, "-tiny"), (9, "-short"), (16, "-tall"), (30, "-high")]  # noqa: RUF012
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (100, "-wide")]  # noqa: RUF012

    # ---- for subclasses ----

    def selected_subject(self) -> tuple[JobId, str, int] | None:
        """Return the id, name and priority of what is selected, or None if nothing is.

        An id without an index means the whole submission.
        """
        raise NotImplementedError

    def selected_job(self) -> Job | None:
        """The selected job; None for a whole array."""
        raise NotImplementedError

    def selected_states(self) -> Collection[JobState]:
        """Return the states of the selected jobs."""
        job = self.selected_job()
        return () if job is None else (job.state,)

    def selected_node(self) -> str:
        """Return the node of the selected job, or "" if it has none."""
        job = self.selected_job()
        return "" if job is None else job.node

    def explain_no_node(self) -> str:
        """Return the message for an action that needs a node while `selected_node` is empty."""
        return "this job has no node"

    selected_attempt: int | None = None
    """The attempt that the user selected; None for the newest."""

    # ---- actions ----

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense for the current selection."""
        job = self.selected_job()
        if action == "drain":
            return bool(self.selected_node())
        if action in ("show_node", "shell", "mark"):
            return self.selected_node() in self.context.fleet.nodes  # a scheduler's node may not be in the inventory

        if job is not None:
            has_started_before = job.attempt > 0  # attempts count from 1
            if action == "download_job":
                return has_started_before
            if action == "retry_job" and job.state is JobState.QUEUED:
                return has_started_before  # a retry skips the delay after a failed attempt

        if action not in _NEEDED_STATES:
            return True
        return any(state in _NEEDED_STATES[action] for state in self.selected_states())

    def action_download_job(self) -> None:
        from .forms import DownloadForm

        subject = self.selected_subject()
        if subject is None:
            return
        if not self.applies("download_job"):
            self.show_message("nothing to download: the job has not started", "text")
            return

        id, _name, _priority = subject
        try:
            DownloadForm(self.context, id, self.selected_attempt).open()
        except GridtuiError as error:
            self.show_message(str(error))

    def _change(
        self, title: str, lines: Sequence[str], apply: Callable[[list[JobId]], Sequence[JobId]], done: str
    ) -> None:
        """Ask for confirmation with `title` and `lines`, and then change the selected job or array.

        `apply` makes the change and returns the jobs that it changed. `done` says what happened to them, as in
        "cancelled".
        """
        subject = self.selected_subject()
        if subject is None:
            return
        id, name, _ = subject

        def change() -> str:
            count = len(apply([id]))
            if not count:
                return f"nothing to change: no job {done}"
            noun = "job" if count == 1 else "jobs"
            return f"{count:,} {noun} {done}: {self._job_title(id, name)}"

        question = [(self._job_title(id, name), "strong")]
        question += [(line, "text") for line in lines]
        confirm_change(self.context, title, question, change, self.show_message)

    def _job_title(self, id: JobId, name: str) -> str:
        return f"{self.describe_id(id)} {text.plain(name)}".rstrip()

    def describe_id(self, id: JobId) -> str:
        """The name of a job in confirmation dialogs."""
        return f"job {id}"

    def action_cancel(self) -> None:
        lines = ["Running jobs are terminated; waiting jobs leave the queue."]
        self._change("Cancel this job?", lines, lambda ids: self.context.queue.jobs.cancel(ids), done="cancelled")

    def action_retry_job(self) -> None:
        lines = ["Failed, lost and cancelled jobs are queued again.", RETRY_KEEPS_INPUTS]
        self._change("Retry this job?", lines, lambda ids: self.context.queue.jobs.retry(ids), done="queued again")

    def action_hold(self) -> None:
        lines = ["Waiting jobs do not start until released; running jobs are paused."]
        self._change("Hold this job?", lines, lambda ids: self.context.queue.jobs.hold(ids), done="held")

    def action_release(self) -> None:
        self._change("Release this job?", [], lambda ids: self.context.queue.jobs.release(ids), done="released")

    def action_raise_priority(self) -> None:
        self._prioritise(PRIORITY_STEP)

    def action_lower_priority(self) -> None:
        self._prioritise(-PRIORITY_STEP)

    def _prioritise(self, step: int) -> None:
        """Ask for confirmation, and then add `step` to the priority of the selected submission."""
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

    def _require_node(self) -> str | None:
        """Return the selected job's node. If the inventory has no such node, show why and return None."""
        node = self.selected_node()
        if not node:
            self.show_message(self.explain_no_node(), "text")
            return None
        if node not in self.context.fleet.nodes:
            self.show_message(f"{text.plain(node)} is not in this inventory")
            return None
        return node

    def action_show_node(self) -> None:
        name = self._require_node()
        if name is not None:
            self.context.navigator.open_node(name)

    def action_shell(self) -> None:
        name = self._require_node()
        if name is not None:
            self.context.shells.open([name])

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
