"""The posture screen: one node's findings, changes since the previous report, and fixes.

A node's posture is the result of its security checks. A finding is a check that failed. It may name a playbook that
fixes it, and the inventory may accept it as a known risk. A line of text is a list of chunks, a chunk is a tuple of
(text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical, VerticalScroll

from ...errors import GridtuiError
from ...monitor.posture.model import Finding, PostureReport
from ...playbooks.model import PlaybookPlan
from ..actions import bindings
from ..kit import text
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.text import StyledText
from ..page import TablePage
from . import text as posture_text


class PostureScreen(TablePage[Finding]):
    """The page with the security findings of one node.

    It shows the cached report immediately, and checks the node if the report is missing or stale.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("posture")]
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (80, "-wide")]  # noqa: RUF012 - as declared by Textual

    def __init__(self, name: str) -> None:
        super().__init__(posture_text.COLUMNS, key=lambda finding: finding.id)
        self.node = name
        self._checking: set[str] = set()
        """The nodes whose check is running. The user may have moved on to another node."""

    @property
    def selected_nodes(self) -> Sequence[str]:
        return [self.node]

    @property
    def breadcrumb(self) -> str:
        return f"posture of {self.node}"

    def compose_details(self) -> ComposeResult:
        with VerticalScroll(id="body"):
            with Vertical():
                yield Panel("Details", id="seen")
                yield Panel("Changes", id="drift")
            with Vertical():
                yield Panel("Listening ports", id="ports")
                yield Panel("Not checked", id="unknowns")

    def on_screen_resume(self) -> None:
        self._check_if_stale()
        self.show()

    def _check_if_stale(self) -> None:
        if self.context.posture.is_stale(self.node):
            self.action_recheck()

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        nodes = self.context.fleet.nodes
        finding = self.table.selected
        if action == "fix":
            return self.node in nodes and finding is not None and bool(finding.playbook)
        if action == "recheck":
            return self.node in nodes and self.node not in self._checking
        if action in ("next_node", "previous_node"):
            return len(nodes) > 1
        return True

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        """Return what the user can copy from the selected finding, as (label, text)."""
        finding = self.table.selected
        if finding is None:
            return ()
        values = {"evidence": finding.seen, "advice": finding.advice, "id": finding.id}
        return [(label, text.plain(value)) for label, value in values.items()]

    @property
    def _report(self) -> PostureReport:
        """The node's latest report, or an empty one."""
        return self.context.posture.report(self.node) or PostureReport(self.node)

    def summary(self) -> list[StyledText]:
        """Return the top line: the node, whether it is being checked, and the summary of its report."""
        context = self.context
        chunks = posture_text.format_summary(self._report, context.clock())
        if self.node not in context.fleet.nodes:
            chunks.insert(0, (("no longer in the inventory", "warning"),))
        elif self.node in self._checking:
            chunks.insert(0, (("checking…", "accent"),))
        return [((text.plain(self.node), "title"),), *chunks]

    def show(self) -> None:
        """Redraw the table of findings and the four panels below it."""
        report = self._report
        now = self.context.clock()
        posture = report.posture
        if posture:
            self.fill(posture.findings, empty="no findings")
        else:
            self.fill((), empty="not checked yet")
        # The table is only as high as its rows, which leaves the rest of the screen to the panels.
        self.table.styles.max_height = max(1, self.table.count) + self.table.HEADER_LINES

        # A panel takes a function that returns its lines for a width.
        finding = self.table.selected
        details = self.query_one("#seen", Panel)
        details.show(lambda width: posture_text.format_details(finding, width) if finding else [])
        drift = self.query_one("#drift", Panel)
        drift.show(lambda width: posture_text.format_drift(report, now, width))
        unknowns = self.query_one("#unknowns", Panel)
        unknowns.show(lambda width: posture_text.format_unknowns(posture, width) if posture else [])
        ports = self.query_one("#ports", Panel)
        ports.show(lambda width: posture_text.format_ports(posture, width) if posture else [])

        super().show()  # redraws the summary, the line below the table and the key bar

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table, which says how to fix the selected finding."""
        finding = self.table.selected
        if finding is None or finding.accepted:
            return []
        if not finding.playbook:
            return [(("no playbook fixes this finding", "dim"),)]
        hint = (
            (self.context.key("fix"), "key"),
            (" start a dry run of ", "text"),
            (text.plain(finding.playbook), "accent"),
            (" on " + text.plain(self.node), "text"),
        )
        return [hint]

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_fix()

    # ---- checks ----

    def action_recheck(self) -> None:
        if self.applies("recheck"):
            self._checking.add(self.node)
            self.run_worker(self._check(self.node), group="posture")
            self.show()

    async def _check(self, name: str) -> None:
        """Check a node, and show its new report or the error."""
        try:
            await self.context.posture.check([name])
        except GridtuiError as error:
            self.set_message(str(error))  # `show` displays it below the table
        finally:
            self._checking.discard(name)
        if self.is_mounted:
            self.show()

    # ---- keys ----

    def action_fix(self) -> None:
        """Open a dry run of the playbook that fixes the selected finding. Without a playbook, show the advice."""
        finding = self.table.selected
        if finding is None or self.node not in self.context.fleet.nodes:
            return
        if not finding.playbook:
            self.show_message(finding.advice or "no playbook fixes this finding", role="text")
            return
        try:
            playbook = self.context.fleet.queries.playbooks().find(finding.playbook)
            plan = PlaybookPlan((playbook,), diff=True, extra=dict(finding.variables))
            self.context.navigator.open_playbook(plan, [self.node], dry=True)
        except GridtuiError as error:
            self.show_message(str(error))

    def action_next_node(self) -> None:
        self._show_neighbour(1)

    def action_previous_node(self) -> None:
        self._show_neighbour(-1)

    def _show_neighbour(self, step: int) -> None:
        """Switch the page to the next (`step` 1) or previous (`step` -1) node of the fleet screen."""
        neighbour = self.context.navigator.neighbour(self.node, step)
        if neighbour is not None and neighbour != self.node:
            self.node = neighbour
            self.set_message("")
            self.table.move_cursor(0)
            self._check_if_stale()
            self.show()
