"""Give a fake fleet an inventory file, and scenes of the inventory dialogs."""

from __future__ import annotations

from pathlib import Path

from textual.pilot import Pilot

from gridtui import inventory
from gridtui.inventory.patch import FilePatch, InventoryPatch
from gridtui.tui.app import Dashboard
from gridtui.tui.inventory.dialogs import PatchLines, PatchScreen, format_patch
from gridtui.tui.kit.forms import FormScreen

from ..screens import screen_text, until
from .fleet import FakeFleet


def fleet_from_file(path: Path, text: str) -> FakeFleet:
    path.write_text(text)
    loaded = inventory.load([path])
    fleet = FakeFleet(0, list(loaded.nodes.values()))
    fleet.inventory = loaded
    return fleet


async def form_scene(app: Dashboard, pilot: Pilot[int]) -> None:
    await pilot.press("n")
    await until(pilot, lambda: isinstance(app.screen, FormScreen))


async def patch_scene(app: Dashboard, pilot: Pilot[int]) -> None:
    name, node = next(iter(app.context.fleet.nodes.items()))
    text = f"[web]\n# {' '.join(node.labels.values())}\n{name} ansible_host={node.address}".encode()
    patch = InventoryPatch(f"edit {name}", (FilePatch(Path("hosts.ini"), text, text + b" ansible_port=2222"),), ())
    await app.push_screen(PatchScreen(patch.description, format_patch(patch)))
    await until(pilot, lambda: app.screen.query_one(PatchLines).count)


async def survive_reloads(app: Dashboard, pilot: Pilot[int], folder: Path) -> None:
    """Replace all nodes while a screen is open. Then remove those too while it is retained, and return to it."""
    path = folder / "hosts"
    depth = len(app.screen_stack)
    for names in (["added"], []):
        path.write_text("\n".join(names))
        await app.inventory.reload([path])
        app.fleet_screen.close_subview()  # earlier keys may have typed a filter
        assert list(app.context.fleet.nodes) == list(app.fleet_screen.nodes.shown) == names
        for _ in range(depth):
            await until(pilot, lambda: app.screen.is_mounted)
            app.on_data_changed()
            screen_text(app)
            if names:
                app.navigator.go_to(len(app.screen_stack) - 1)
            elif app.navigator.forward.ahead:
                app.navigator.action_navigate_forward()
    await until(pilot, lambda: app.screen.is_mounted)
