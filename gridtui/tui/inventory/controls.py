"""Reload the inventory when its files change, and add, edit and remove nodes. Editors and dialogs are imported on first use."""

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
_DISCOVERED = "the nodes come from Prometheus; to edit them, save them with `gridtui inventory import`"
_EMPTY_BANNERS = ("no inventory", "no machines")


class InventoryControls:
    def __init__(self, context: DashboardContext, navigator: Navigator) -> None:
        self._context = context
        self._app = context.app
        self._navigator = navigator
        self._fleet = context.feed.fleet
        self._banner = context.banner
        self._error: GridtuiError | None = None
        """Why the last reload failed."""
        self._reloading = asyncio.Lock()
        self._editing = False
        self._written: list[tuple[InventoryPatch, Sequence[str]]] = []
        self._discovered = False
        """Whether the nodes are the targets of Prometheus."""
        self._fleet.live.on_members_changed = self.reload
        reader = self._fleet.prometheus
        if reader and reader.inventory:
            self._discovered, reader.reload = True, self.reload

    # ---- reloading ----

    async def follow(self) -> None:
        from ...inventory.reload import InventoryWatch

        watch = await asyncio.to_thread(InventoryWatch, self._fleet.inventory)
        await watch.follow(lambda: self._fleet.inventory, self.reload)

    async def reload(
        self, sources: Sequence[Path] | None = None, *, always_report: bool = False, hint: str = ""
    ) -> None:
        context = self._context
        async with self._reloading:
            before = self._fleet.inventory
            try:
                changes = await self._fleet.live.reload(sources)
            except GridtuiError as error:
                if always_report or str(error) != str(self._error):
                    text = f"{plain(str(error))}\n{context.key('edit_inventory')} opens the file."
                    self._app.notify(text, title="Inventory not reloaded", severity="error", timeout=10)
                self._error = error
                file, line = self._locate(error)
                context.banner = plain(f"invalid {Path(file).name}" + (f":{line}" if line else ""))
            else:
                # No await before these calls: nothing may be drawn with the old nodes.
                context.feed.reload_nodes()
                context.marks.set_nodes(self._fleet.nodes)
                self._navigator.home.reload_nodes()
                if self._error or not (before.sources or self._discovered):  # their notices are outdated
                    self._app.clear_notifications()
                if changes or always_report or self._error:
                    self._app.notify(plain(f"{changes or 'no changes'}{hint}"), title="Inventory reloaded")
                after = self._fleet.inventory
                self._error = None
                # Without the position, which moves with every edit above it.
                known = {text.partition(": ")[2] for text in before.warnings}
                warning = next((text for text in after.warnings if text.partition(": ")[2] not in known), "")
                if warning:
                    self._app.warn(plain(warning))
                context.banner = (
                    "" if self._banner in _EMPTY_BANNERS and after.sources and after.nodes else self._banner
                )
        self._app.post_message(DataChanged())

    def _locate(self, error: GridtuiError | None) -> tuple[str, int | None]:
        if isinstance(error, InventoryError) and error.file:
            return error.file, error.line
        return str(next(iter(self._fleet.inventory.sources), "inventory")), None

    def action_reload(self) -> None:
        if self._has_files():
            self._app.run_worker(self.reload(always_report=True), group="inventory")

    def _has_files(self) -> bool:
        if self._discovered:
            self._app.warn(_DISCOVERED)
        elif not self._fleet.inventory.sources:
            self._app.warn(f"no inventory file; press {self._context.key('add_node')} to add the first node")
        return bool(self._fleet.inventory.sources)

    # ---- actions ----

    def action_add_node(self) -> None:
        self.command_add_node("")

    def command_add_node(self, name: str) -> None:
        from ...inventory.edit import NodeFields

        # Groups carry the login, so suggest those of the selected node.
        inventory = self._fleet.inventory
        selected = self._selected()
        groups = NodeFields.read(inventory, selected[0]).groups if selected and inventory.sources else ()
        self._open_form(NodeFields(), NodeFields(name, groups=groups))

    def _selected(self) -> list[str]:
        page = self._navigator.page
        return [name for name in page.selected_nodes if name in self._fleet.nodes] if page else []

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
            self._open_form(fields, fields)

    def action_delete_node(self) -> None:
        self.command_delete_node("")

    def command_delete_node(self, selection: str) -> None:
        from ...inventory.edit import plan_removal

        page = self._navigator.page
        names = self._fleet.selector.select(selection) if selection else page.targets if page else []

        async def remove() -> None:
            if len(names) * len(self._fleet.nodes) > 2000:  # takes about a second or more
                self._app.notify("preparing the diff…")
            await self._review(await asyncio.to_thread(plan_removal, self._fleet.inventory, names), names)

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
        from ...inventory.edit import plan_node
        from .dialogs import build_form

        planned: list[tuple[NodeFields, InventoryPatch | InventoryError]] = []

        async def plan(new: NodeFields) -> None:
            try:
                planned.append((new, await asyncio.to_thread(plan_node, self._fleet.inventory, old, new)))
            except InventoryError as error:
                planned.append((new, error))

        def proceed(values: object) -> None:
            for new, result in planned:
                back = partial(self._open_form, old, new)
                if isinstance(result, InventoryError):
                    self._offer_editor(result, back)
                else:
                    self._start(partial(self._review, result, [new.name], back), back)

        if self._discovered:
            self._app.warn(_DISCOVERED)
        elif self._fleet.inventory.dynamic:
            self._offer_editor(InventoryError("cannot edit an inventory with scripts, plugins or TOML"), lambda: None)
        elif not self._editing:
            self._app.push_screen(build_form(self._fleet.inventory, old, shown, plan), proceed)

    def _start(self, work: Callable[[], Awaitable[None]], back: Callable[[], None] = lambda: None) -> None:
        """Run one change at a time. `back` returns to the form."""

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
        from .dialogs import PatchScreen, format_patch

        async def write() -> None:
            await asyncio.to_thread(patch.write, self._fleet.settings.guard)
            self._written = self._written[:-1] if undo else [*self._written, (patch, names)][-MAX_UNDO:]
            self._context.activity.record_change(f"inventory: {patch.description}", names)
            hint = "" if undo else f"; {self._context.key('undo_inventory')} to undo"
            await self.reload(patch.sources, always_report=True, hint=hint)

        if not patch.files:
            raise UsageError("nothing changed")
        screen = PatchScreen(patch.description, await asyncio.to_thread(format_patch, patch))
        self._app.push_screen(screen, lambda yes: self._start(write, back) if yes else back())

    def _offer_editor(self, error: InventoryError, back: Callable[[], None]) -> None:
        file, line = self._locate(error)
        lines = [
            ("; ".join(filter(None, (error.message, error.hint))), "warning"),
            (file + (f":{line}" if line else ""), "dim"),
        ]
        confirm(
            self._app,
            "Open the file in your editor?",
            lines,
            lambda: self._start(partial(self._run_editor, error)),
            back,
        )

    async def _run_editor(self, error: GridtuiError | None) -> None:
        file, line = self._locate(error)
        await open_editor(self._context.shells, Path(file), line)
        await self.reload(always_report=True)
