"""Reload the inventory when its files change, and add, edit and remove nodes.

A change goes through three steps: a form, a diff of the files (the patch) that the user confirms, and a reload. If
gridtui cannot make the change itself, it offers to open the file in an editor. The banner is a short notice on the
dashboard, such as "no inventory". Editors and dialogs are imported on first use.

An inventory's `sources` are the paths that it was read from. There are none before the first node is added, and none if
the nodes are discovered from Prometheus. `plain` sanitises text for the terminal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ...errors import GridtuiError, InventoryError, UsageError
from ..context import DashboardContext
from ..editor import open_editor
from ..feed import DataChanged
from ..kit.dialogs import confirm
from ..kit.text import plain
from ..navigation import Navigator

if TYPE_CHECKING:
    from ...inventory.edit import NodeFields
    from ...inventory.patch import InventoryPatch

MAX_UNDO = 20
SLOW_REMOVAL = 2000
"""If the removed nodes times all nodes exceed this, the diff takes about a second or more."""
_DISCOVERED = "the nodes come from Prometheus; to edit them, save them with `gridtui inventory import`"
_EMPTY_BANNERS = ("no inventory", "no machines")


def _format_position(file: str, line: int | None) -> str:
    return f"{file}:{line}" if line else file


def _strip_position(warning: str) -> str:
    """Remove `FILE:LINE: ` from a warning, because the line changes with every edit above it."""
    _position, _, message = warning.partition(": ")
    return message


class InventoryControls:
    """The handlers that reload and change the inventory: `action_…` for keys, `command_…` for typed commands."""

    def __init__(self, context: DashboardContext, navigator: Navigator) -> None:
        self._context = context
        self._app = context.app
        self._navigator = navigator
        self._fleet = context.feed.fleet
        self._first_banner = context.banner
        """The banner that the dashboard started with."""
        self._error: GridtuiError | None = None
        """Why the last reload failed."""
        self._reloading = asyncio.Lock()
        self._editing = False
        """Whether a step of a change is running in the background."""
        self._written: list[tuple[InventoryPatch, Sequence[str]]] = []
        """The changes that can be undone, each with the nodes that it concerns, the latest last."""
        self._discovered = False
        """Whether the nodes are the targets of Prometheus."""

        # The monitor and the reader of Prometheus call these when they notice that nodes have come or gone.
        self._fleet.live.on_members_changed = self.reload
        prometheus = self._fleet.prometheus
        if prometheus and prometheus.inventory:
            self._discovered = True
            prometheus.reload = self.reload

    # ---- reloading ----

    async def follow(self) -> None:
        """Reload the inventory whenever its files change. Runs until it is cancelled."""
        from ...inventory.reload import InventoryWatch

        watch = await asyncio.to_thread(InventoryWatch, self._fleet.inventory)
        await watch.follow(lambda: self._fleet.inventory, self.reload)

    async def reload(
        self, sources: Sequence[Path] | None = None, *, always_report: bool = False, hint: str = ""
    ) -> None:
        """Read the inventory again, or from the new `sources`, and tell the user what has changed or failed.

        `always_report` notifies even if there is nothing new to say. `hint` is appended to the message of a success.
        """
        context = self._context
        async with self._reloading:
            before = self._fleet.inventory
            try:
                changes = await self._fleet.live.reload(sources)
            except GridtuiError as error:
                self._report_failure(error, always_report)
            else:
                # No await before these calls: nothing may be drawn with the old nodes.
                context.feed.reload_nodes()
                context.marks.set_nodes(self._fleet.nodes)
                self._navigator.home.reload_nodes()

                had_inventory = before.sources or self._discovered
                # A notification about a failed reload or a missing inventory is outdated now.
                if self._error or not had_inventory:
                    self._app.clear_notifications()
                if changes or always_report or self._error:
                    summary = changes or "no changes"
                    self._app.notify(plain(f"{summary}{hint}"), title="Inventory reloaded")
                self._error = None
                self._show_new_warning(before.warnings)
                self._restore_banner()
        self._app.post_message(DataChanged())

    def _report_failure(self, error: GridtuiError, always_report: bool) -> None:
        """Show in the banner that a reload failed, and in a notification unless the error is the same as before."""
        if always_report or str(error) != str(self._error):
            key = self._context.key("edit_inventory")
            message = f"{plain(str(error))}\n{key} opens the file."
            self._app.notify(message, title="Inventory not reloaded", severity="error", timeout=10)
        self._error = error
        file, line = self._locate(error)
        self._context.banner = plain("invalid " + _format_position(Path(file).name, line))

    def _show_new_warning(self, old_warnings: Sequence[str]) -> None:
        """Show the first of the inventory's warnings that it did not have before the reload."""
        known = {_strip_position(warning) for warning in old_warnings}
        for warning in self._fleet.inventory.warnings:
            if _strip_position(warning) not in known:
                self._app.warn(plain(warning))
                return

    def _restore_banner(self) -> None:
        """Replace the banner about a failed reload by the one that the dashboard started with.

        If that said that there are no nodes, and now there are some, show no banner.
        """
        inventory = self._fleet.inventory
        is_outdated = self._first_banner in _EMPTY_BANNERS and inventory.sources and inventory.nodes
        self._context.banner = "" if is_outdated else self._first_banner

    def _locate(self, error: GridtuiError | None) -> tuple[str, int | None]:
        """Return the file and line of an error. If it names no file, return the inventory's first, without a line."""
        if isinstance(error, InventoryError) and error.file:
            return error.file, error.line
        sources = self._fleet.inventory.sources
        file = str(sources[0]) if sources else "inventory"
        return file, None

    def action_reload(self) -> None:
        if self._has_files():
            self._app.run_worker(self.reload(always_report=True), group="inventory")

    def _has_files(self) -> bool:
        """Return whether the inventory comes from files. If it does not, tell the user what to do."""
        if self._discovered:
            self._app.warn(_DISCOVERED)
        elif not self._fleet.inventory.sources:
            key = self._context.key("add_node")
            self._app.warn(f"no inventory file; press {key} to add the first node")
        return bool(self._fleet.inventory.sources)

    # ---- actions ----

    def action_add_node(self) -> None:
        self.command_add_node("")

    def command_add_node(self, name: str) -> None:
        """Open the form for a new node, with its name filled in."""
        from ...inventory.edit import NodeFields

        # A node usually gets its login settings from its groups, so suggest the groups of the selected node.
        inventory = self._fleet.inventory
        selected = self._selected()
        groups = NodeFields.read(inventory, selected[0]).groups if selected and inventory.sources else ()
        self._open_form(old=NodeFields(), shown=NodeFields(name, groups=groups))

    def _selected(self) -> list[str]:
        """Return the nodes that are selected on the current page and are in the inventory."""
        page = self._navigator.page
        if not page:
            return []
        return [name for name in page.selected_nodes if name in self._fleet.nodes]

    def action_edit_node(self) -> None:
        names = self._selected()
        if len(names) == 1:
            self.command_edit_node(names[0])
        else:
            self._app.warn("select one node of the inventory")

    def command_edit_node(self, name: str) -> None:
        from ...inventory.edit import NodeFields

        if self._has_files():
            fields = NodeFields.read(self._fleet.inventory, name)
            self._open_form(old=fields, shown=fields)

    def action_delete_node(self) -> None:
        self.command_delete_node("")

    def command_delete_node(self, selection: str) -> None:
        """Remove the nodes of a selection after a review. Without one, remove the marked or selected nodes."""
        from ...inventory.edit import plan_removal

        page = self._navigator.page
        names: Sequence[str] = []
        if selection:
            names = self._fleet.selector.select(selection)
        elif page:
            names = page.targets  # the marked nodes, or else the selected ones

        async def remove() -> None:
            if len(names) * len(self._fleet.nodes) > SLOW_REMOVAL:
                self._app.notify("preparing the diff…")
            patch = await asyncio.to_thread(plan_removal, self._fleet.inventory, names)
            await self._review(patch, names)

        if not names:
            self._app.warn("no node is selected")
        elif self._has_files():
            self._start(remove)

    def action_undo_inventory(self) -> None:
        async def undo() -> None:
            if not self._written:
                raise UsageError("no inventory change to undo")
            patch, names = self._written[-1]
            await self._review(patch.reverse(), names, undo=True)

        self._start(undo)

    def action_edit_inventory(self) -> None:
        if self._has_files():
            self._start(partial(self._run_editor, self._error))

    # ---- steps of a change ----

    def _open_form(self, old: NodeFields, shown: NodeFields) -> None:
        """Show the form for a node, and then the diff of the change.

        `old` is the node as it is in the inventory, and is empty for a new node. `shown` has the values that the form
        starts with.
        """
        from ...inventory.edit import plan_node
        from .dialogs import build_form

        planned: tuple[NodeFields, InventoryPatch | InventoryError] | None = None

        async def plan(new: NodeFields) -> None:
            """Compute the patch for the submitted values, while the form is still open. Store it in `planned`."""
            nonlocal planned
            try:
                patch = await asyncio.to_thread(plan_node, self._fleet.inventory, old, new)
                planned = (new, patch)
            except InventoryError as error:
                planned = (new, error)

        def proceed(_values: object) -> None:
            """After the form has closed, show the planned patch, or offer an editor if planning has failed."""
            if planned is None:  # the form was cancelled
                return
            new, patch_or_error = planned
            reopen_form = partial(self._open_form, old, new)
            if isinstance(patch_or_error, InventoryError):
                self._offer_editor(patch_or_error, back=reopen_form)
            else:
                review = partial(self._review, patch_or_error, [new.name], back=reopen_form)
                self._start(review, back=reopen_form)

        if self._discovered:
            self._app.warn(_DISCOVERED)
        elif self._fleet.inventory.dynamic:
            refusal = InventoryError("cannot edit an inventory with scripts, plugins or TOML")
            self._offer_editor(refusal, back=lambda: None)
        elif not self._editing:
            self._app.push_screen(build_form(self._fleet.inventory, old, shown, submit=plan), callback=proceed)

    def _start(self, work: Callable[[], Awaitable[None]], back: Callable[[], None] = lambda: None) -> None:
        """Run a step of a change in the background, unless one is already running.

        If the inventory refuses the change, offer an editor. `back` returns to the form if the user declines that.
        """

        async def run() -> None:
            try:
                await work()
            except InventoryError as error:
                self._offer_editor(error, back)
            except GridtuiError as error:
                self._app.warn(plain(str(error)))
            finally:
                self._editing = False

        if not self._editing:
            self._editing = True
            self._app.run_worker(run(), group="inventory")

    async def _review(
        self, patch: InventoryPatch, names: Sequence[str], back: Callable[[], None] = lambda: None, undo: bool = False
    ) -> None:
        """Show the diff of a change to the nodes `names`, and write it if the user agrees. Otherwise call `back`.

        A written change is logged and can be undone. `undo` says that the patch itself reverts the latest change, which
        then leaves the list of changes to undo. Raises UsageError if the patch changes nothing.
        """
        from .dialogs import PatchScreen, format_patch

        async def write() -> None:
            await asyncio.to_thread(patch.write, self._fleet.settings.guard)
            if undo:
                self._written = self._written[:-1]
                hint = ""
            else:
                self._written.append((patch, names))
                self._written = self._written[-MAX_UNDO:]
                key = self._context.key("undo_inventory")
                hint = f"; {key} to undo"
            self._context.activity.record_change(f"inventory: {patch.description}", names)
            await self.reload(patch.sources, always_report=True, hint=hint)

        def on_answer(is_confirmed: bool | None) -> None:
            if is_confirmed:
                self._start(write, back)
            else:
                back()

        if not patch.files:
            raise UsageError("nothing changed")
        diff = await asyncio.to_thread(format_patch, patch)
        self._app.push_screen(PatchScreen(patch.description, diff), on_answer)

    def _offer_editor(self, error: InventoryError, back: Callable[[], None]) -> None:
        """Show an error, and ask whether to open its file in an editor. If the user declines, call `back`."""
        file, line = self._locate(error)
        problem = "; ".join(part for part in (error.message, error.hint) if part)
        lines = [(problem, "warning"), (_format_position(file, line), "dim")]
        confirm(
            self._app,
            "Open the file in your editor?",
            lines,
            on_yes=lambda: self._start(partial(self._run_editor, error)),
            on_no=back,
        )

    async def _run_editor(self, error: GridtuiError | None) -> None:
        """Open the inventory in the user's editor, at the place of `error` if there is one, and then reload it."""
        file, line = self._locate(error)
        await open_editor(self._context.shells, Path(file), line)
        await self.reload(always_report=True)
