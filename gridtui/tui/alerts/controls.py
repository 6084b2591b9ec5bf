"""The keys and commands that acknowledge and silence alerts and start maintenance. They work on every page.

All three create a mute, which keeps a node's problems from raising alerts. An acknowledgement lasts until the problem
resolves or gets worse, a silence for a given time, and maintenance for a given time or until it is unmuted.

`fleet.fold` writes names as a node set, such as `web[01-03]`. `clean(text, n)` makes a text safe to show in the
terminal, and limits it to n characters.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from ...errors import GridtuiError, UsageError
from ...model import NOTHING, Mute, MuteKind, Verdict, clean, worst
from ...monitor.health import describe_mute, rules_for
from ...monitor.health.mutes import ALERT_KINDS, drop_ended_acknowledgements, is_active
from ..context import DashboardContext
from ..kit.forms import MenuEntry, MenuScreen
from ..page import Page

_NO_TARGET = "no node is selected or marked"
_SIMILARITY = 0.75
"""From this ratio of `difflib`, a word counts as a mistyped name of a node."""
_SILENCES = (("1", "1h", "1 hour"), ("2", "2h", "2 hours"), ("8", "8h", "8 hours"), ("D", "1d", "1 day"))
"""The silences that the menu offers: the key, the duration as it is typed, and the duration in words.

No key in the menu is a small letter. Otherwise a stray command such as `id` would choose an entry, and confirm it.
"""


class MuteControls:
    """The handlers that mute and unmute nodes: `action_…` for keys, and `command_…` for typed commands."""

    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._app = context.app

    @property
    def targets(self) -> list[str]:
        """The nodes that an action applies to: those that the page names, or else the marked ones."""
        screen = self._app.screen
        return screen.targets if isinstance(screen, Page) else self._context.marks.names

    def action_mute(self) -> None:
        """Open a menu of the ways to mute the targets, and to end their mutes."""
        names = self.targets
        if names:
            title = f"Alerts of {self._context.fleet.fold(names)}"
            self._app.push_screen(MenuScreen(title, self._list_entries(names), closes_on_text=True))
        else:
            self._app.notify(_NO_TARGET)

    def _list_entries(self, names: Sequence[str]) -> list[MenuEntry]:
        """Return the entries of that menu. Each new mute is confirmed in a dialog, which also asks for a reason."""
        entries = []
        if any(verdict.alert for verdict in self._list_verdicts(names).values()):
            acknowledge = partial(self.ask, names, MuteKind.ACKNOWLEDGED)
            entries.append(MenuEntry("acknowledge", acknowledge, "until the problem ends or gets worse", key="A"))

        muted_nodes = {mute.node for mute in self._context.fleet.alerts.mutes()}
        if not muted_nodes.isdisjoint(names):
            detail = "end acknowledgement, silence or maintenance"
            entries.append(MenuEntry("unmute", lambda: self._start(self._unmute(names)), detail, key="U"))

        for key, duration, words in _SILENCES:
            silence = partial(self.ask, names, MuteKind.SILENCED, duration)
            entries.append(MenuEntry(f"silence for {words}", silence, key=key))
        maintenance = partial(self.ask, names, MuteKind.MAINTENANCE)
        return [*entries, MenuEntry("maintenance", maintenance, "no alerts and no new jobs", key="M")]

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

    def ask(self, names: Sequence[str], kind: MuteKind, duration: str = "") -> None:
        """Ask for a duration and a reason, then mute the nodes. The dialog suggests `duration`, such as `2h`."""
        from .mute_dialog import MuteScreen

        shown = self._list_verdicts(names) if kind is MuteKind.ACKNOWLEDGED else {}

        def answered(answer: tuple[float | None, str] | None) -> None:
            if answer is None:
                return
            seconds, reason = answer
            # An acknowledgement must not cover what has happened while its dialog was open.
            current = self._list_verdicts(shown)
            lasting = {name: _keep_lasting_problems(shown[name], verdict) for name, verdict in current.items()}
            if _list_problems(current) and not _list_problems(lasting):
                self._app.warn("nothing was acknowledged: the problems have changed meanwhile")
            else:
                self._start(self._mute(names, kind, seconds, reason, lasting))

        if names:
            self._app.push_screen(MuteScreen(kind, names, _list_problems(shown), duration), answered)
        else:
            self._app.notify(_NO_TARGET)

    def _list_verdicts(self, names: Iterable[str]) -> dict[str, Verdict]:
        """Return the nodes' verdicts. A fault that the screens show can be acknowledged before it is confirmed."""
        from ...monitor.team.verdicts import count_new_faults

        feed = self._context.feed
        fleet = feed.fleet
        verdicts = {name: feed.read_live_status(name).verdict for name in names if name in fleet.nodes}
        for name, verdict in verdicts.items():
            if verdict.reasons:
                verdicts[name] = count_new_faults(verdict, rules_for(fleet.nodes[name], fleet.settings))
        return verdicts

    def _command(self, kind: MuteKind, arguments: str) -> None:
        """Mute the targets without a dialog. `arguments` has the duration and reason, as in `1h new fans`."""
        from .text import parse_mute

        names = self.targets
        if not names:
            raise UsageError(_NO_TARGET)
        seconds, reason = parse_mute(kind, arguments)
        self._refuse_other_nodes(reason, names)
        self._start(self._mute(names, kind, seconds, reason))

    def _refuse_other_nodes(self, reason: str, targets: Sequence[str]) -> None:
        """Raise UsageError if the first word of the reason selects nodes, but not exactly the `targets`.

        Otherwise `:maintenance web2` would mute the node under the cursor, with the reason `web2`.
        """
        from ...exec.misplaced import names_nodes

        fleet = self._context.fleet
        first_word = reason.partition(" ")[0]
        self._refuse_mistyped_node(reason, targets)
        # A condition such as `load>4` does not count as a name.
        if not first_word or not names_nodes(first_word, fleet.inventory, conditions=False):
            return
        if set(fleet.selector.select(first_word)) != set(targets):
            raise UsageError(
                f"this would mute {fleet.fold(targets)}",
                hint=f"mark {clean(first_word, 40)} first, or begin the reason with another word",
            )

    def _refuse_mistyped_node(self, reason: str, targets: Sequence[str]) -> None:
        """Raise UsageError if the whole reason is one word with a digit that nearly names a node, such as `web2`."""
        fleet = self._context.fleet
        if not re.fullmatch(r"\S*\d\S*", reason) or reason in fleet.nodes:
            return
        if similar := difflib.get_close_matches(reason, fleet.nodes, n=1, cutoff=_SIMILARITY):
            raise UsageError(
                f"this would mute {fleet.fold(targets)}",
                hint=f"mark {clean(similar[0], 40)} first, or write a longer reason",
            )

    def _start(self, change: Awaitable[str]) -> None:
        """Run a change in the background, and show the message that it returns, or its error."""

        async def report() -> None:
            try:
                message = await change
                self._app.notify(clean(message, 300), timeout=4)
            except GridtuiError as error:
                self._app.warn(clean(str(error), 300))

        self._app.run_worker(report(), group="mutes")

    async def _mute(
        self,
        names: Sequence[str],
        kind: MuteKind,
        seconds: float | None,
        reason: str,
        verdicts: Mapping[str, Verdict] = NOTHING,
    ) -> str:
        """Mute the nodes for `seconds`, or without a time limit if that is None. Return a message for the user.

        An acknowledgement covers the problems in `verdicts`, or else the current ones.
        """
        if kind is MuteKind.ACKNOWLEDGED and not verdicts:
            verdicts = self._list_verdicts(names)
        mutes = await self._context.fleet.alerts.mute(names, kind, seconds=seconds, comment=reason, verdicts=verdicts)
        if not mutes:  # an acknowledgement skips the nodes that have no alert
            return "no alert to acknowledge"
        description = describe_mute(mutes[0], self._context.clock())
        return self._record(description, mutes)

    async def _unmute(self, names: Sequence[str]) -> str:
        """End the mutes of the nodes, and return a message for the user."""
        if not await self._may_end_colleagues_mutes(names):
            return "nothing was unmuted"
        mutes = await self._context.fleet.alerts.unmute(names)
        if not mutes:
            return "nothing to unmute"
        kinds = {str(mute.kind) for mute in mutes}
        listed_kinds = ", ".join(sorted(kinds))
        return self._record(f"unmuted (was {listed_kinds})", mutes)

    async def _may_end_colleagues_mutes(self, names: Sequence[str]) -> bool:
        """Ask the user if other members of the team have muted any of the nodes, because unmuting ends all mutes."""
        watcher = self._context.fleet.live.watcher
        if watcher is None:
            return True
        await watcher.sync_promptly()
        now = self._context.clock()
        lines = [
            (f"{mute.node}: {describe_mute(mute, now)}", "warning")
            for mute in drop_ended_acknowledgements(watcher.list_colleagues_mutes())
            if mute.node in names and mute.kind in ALERT_KINDS and is_active(mute, now)
        ]
        return not lines or await self._context.prompter.confirm("Also end the mutes of your colleagues?", lines)

    def _record(self, change: str, mutes: Sequence[Mute]) -> str:
        """Add a change to the activity log, and return it as a message that names the nodes."""
        names = list(dict.fromkeys(mute.node for mute in mutes))
        self._context.activity.record_change(change, names, audited=True)
        return f"{self._context.fleet.fold(names)}: {change}"


def _list_problems(verdicts: Mapping[str, Verdict]) -> list[str]:
    """Describe the problems that an acknowledgement of these nodes would cover, each text once."""
    own_verdicts = [verdict for verdict in verdicts.values() if not verdict.blamed]
    texts = [reason.text for verdict in own_verdicts for reason in verdict.reasons if not reason.soft]
    return list(dict.fromkeys(texts))


def _keep_lasting_problems(earlier: Verdict, current: Verdict) -> Verdict:
    """Return the earlier verdict without the problems that have ended since, even if they have returned."""
    if not earlier.reasons:
        return earlier
    lasting = {(reason.key, reason.since) for reason in current.reasons}
    reasons = tuple(reason for reason in earlier.reasons if (reason.key, reason.since) in lasting)
    state = worst(*(reason.state for reason in reasons if not reason.soft))
    return replace(earlier, state=state, reasons=reasons)
