"""The posture screen: one node's findings, changes since the previous report, and fixes."""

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
    """Shows the cached report immediately, and checks the node if the report is missing or stale."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("posture")]
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (80, "-wide")]  # noqa: RUF012 - as declared by Textual

    def __init__(self, name: str) -> None:
        super().__init__(posture_text.COLUMNS, lambda finding: finding.id)
        self.node = name
        self._checking: set[str] = set()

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
        nodes = self.context.fleet.nodes
        finding = self.table.selected
        if action == "fix":
            return self.node in nodes and finding is not None and bool(finding.playbook)
        if action == "recheck":
            return self.node in nodes and self.node not in self._checking
        return action not in ("next_node", "previous_node") or len(nodes) > 1

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        finding = self.table.selected
        if finding is None:
            return ()
        values = {"evidence": finding.seen, "advice": finding.advice, "id": finding.id}
        return [(label, text.plain(value)) for label, value in values.items()]

    @property
    def _report(self) -> PostureReport:
        return self.context.posture.report(self.node) or PostureReport(self.node)

    def summary(self) -> list[StyledText]:
        context = self.context
        chunks = posture_text.format_summary(self._report, context.clock())
        if self.node not in context.fleet.nodes:
            chunks.insert(0, (("no longer in the inventory", "warning"),))
        elif self.node in self._checking:
            chunks.insert(0, (("checking…", "accent"),))
        return [((text.plain(self.node), "title"),), *chunks]

    def show(self) -> None:
        report = self._report
        now = self.context.clock()
        findings = self.table
        posture = report.posture
        self.fill(posture.findings if posture else (), "no findings" if posture else "not checked yet")
        findings.styles.max_height = max(1, findings.count) + findings.HEADER_LINES
        finding = findings.selected
        self.query_one("#seen", Panel).show(
            lambda width: posture_text.format_details(finding, width) if finding else []
        )
        self.query_one("#drift", Panel).show(lambda width: posture_text.format_drift(report, now, width))
        self.query_one("#unknowns", Panel).show(
            lambda width: posture_text.format_unknowns(posture, width) if posture else []
        )
        self.query_one("#ports", Panel).show(lambda width: posture_text.format_ports(posture, width) if posture else [])
        super().show()

    def default_detail(self) -> list[StyledText]:
        finding = self.table.selected
        if finding is None or not finding.playbook or finding.accepted:
            return (
                [(("no playbook fixes this finding", "dim"),)] if finding is not None and not finding.accepted else []
            )
        return [
            (
                (self.context.key("fix"), "key"),
                (" start a dry run of ", "text"),
                (text.plain(finding.playbook), "accent"),
                (f" on {text.plain(self.node)}", "text"),
            )
        ]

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
        try:
            await self.context.posture.check([name])
        except GridtuiError as error:
            self.set_message(str(error))
        finally:
            self._checking.discard(name)
        if self.is_mounted:
            self.show()

    # ---- keys ----

    def action_fix(self) -> None:
        finding = self.table.selected
        if finding is None or self.node not in self.context.fleet.nodes:
            return
        if not finding.playbook:
            self.show_message(finding.advice or "no playbook fixes this finding", "text")
            return
        try:
            playbook = self.context.fleet.queries.playbooks().find(finding.playbook)
            plan = PlaybookPlan((playbook,), diff=True, extra=dict(finding.variables))
            self.context.navigator.open_playbook(plan, [self.node], dry=True)
        except GridtuiError as error:
            self.show_message(str(error))

    def action_next_node(self) -> None:
        self._step(1)

    def action_previous_node(self) -> None:
        self._step(-1)

    def _step(self, step: int) -> None:
        other = self.context.navigator.neighbour(self.node, step)
        if other is not None and other != self.node:
            self.node = other
            self.set_message("")
            self.table.move_cursor(0)
            self._check_if_stale()
            self.show()
