"""The keys and commands that acknowledge and silence alerts and start maintenance. They work on every page."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence

from ...errors import GridtuiError, UsageError
from ...model import Mute, MuteKind, clean
from ...monitor.health import describe_mute
from ..context import DashboardContext
from ..page import Page

_NO_TARGET = "no node is selected or marked"


class MuteControls:
    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._app = context.app

    @property
    def targets(self) -> list[str]:
        screen = self._app.screen
        return screen.targets if isinstance(screen, Page) else self._context.marks.names

    def action_acknowledge(self) -> None:
        self.ask(self.targets, MuteKind.ACKNOWLEDGED)

    def action_silence(self) -> None:
        self.ask(self.targets, MuteKind.SILENCED)

    def action_maintenance(self) -> None:
        self.ask(self.targets, MuteKind.MAINTENANCE)

    def action_unmute(self) -> None:
        names = self.targets
        if names:
            self._start(self._unmute(names))
        else:
            self._app.notify(_NO_TARGET)

    def command_acknowledge(self, arguments: str) -> None:
        self._command(MuteKind.ACKNOWLEDGED, arguments)

    def command_silence(self, arguments: str) -> None:
        self._command(MuteKind.SILENCED, arguments)

    def command_maintenance(self, arguments: str) -> None:
        self._command(MuteKind.MAINTENANCE, arguments)

    def ask(self, names: Sequence[str], kind: MuteKind) -> None:
        """Ask for a duration and a reason, then mute the nodes."""
        from .mute_dialog import MuteScreen

        def answered(answer: tuple[float | None, str] | None) -> None:
            if answer is not None:
                self._start(self._mute(names, kind, *answer))

        if names:
            self._app.push_screen(MuteScreen(kind, names), answered)
        else:
            self._app.notify(_NO_TARGET)

    def _command(self, kind: MuteKind, arguments: str) -> None:
        from .text import parse_mute

        names = self.targets
        if not names:
            raise UsageError(_NO_TARGET)
        seconds, reason = parse_mute(kind, arguments)
        self._refuse_other_nodes(reason, names)
        self._start(self._mute(names, kind, seconds, reason))

    def _refuse_other_nodes(self, reason: str, targets: Sequence[str]) -> None:
        """Raise UsageError for `:maintenance web2`, which would mute the selected node with the reason `web2`."""
        from ...exec.misplaced import names_nodes

        fleet = self._context.fleet
        word = reason.partition(" ")[0]
        if not word or not names_nodes(word, fleet.inventory, conditions=False):
            return
        if set(fleet.selector.select(word)) != set(targets):
            raise UsageError(
                f"this would mute {fleet.fold(targets)}",
                hint=f"mark {clean(word, 40)} first, or begin the reason with another word",
            )

    def _start(self, change: Awaitable[str]) -> None:
        async def report() -> None:
            try:
                self._app.notify(clean(await change, 300), timeout=4)
            except GridtuiError as error:
                self._app.warn(clean(str(error), 300))

        self._app.run_worker(report(), group="mutes")

    async def _mute(self, names: Sequence[str], kind: MuteKind, seconds: float | None, reason: str) -> str:
        mutes = await self._context.fleet.alerts.mute(names, kind, seconds=seconds, comment=reason)
        if mutes:
            return self._record(describe_mute(mutes[0], self._context.clock()), mutes)
        return "no alert to acknowledge"

    async def _unmute(self, names: Sequence[str]) -> str:
        mutes = await self._context.fleet.alerts.unmute(names)
        if mutes:
            return self._record(f"unmuted (was {', '.join(sorted({str(mute.kind) for mute in mutes}))})", mutes)
        return "nothing to unmute"

    def _record(self, change: str, mutes: Sequence[Mute]) -> str:
        names = list(dict.fromkeys(mute.node for mute in mutes))
        self._context.activity.record_change(change, names)
        return f"{self._context.fleet.fold(names)}: {change}"
