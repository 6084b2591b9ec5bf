"""The gallery's scenes of the file screens."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from textual.pilot import Pilot
from textual.screen import Screen

from gridtui.ops.files.access import SavedEdit
from gridtui.ops.files.download import DownloadRun
from gridtui.ops.files.model import short_hash
from gridtui.tui.app import Dashboard
from gridtui.tui.files.browser import FilesScreen
from gridtui.tui.files.downloads import DownloadScreen
from gridtui.tui.files.editing import FileReviewScreen
from gridtui.tui.files.pages import FileDiffScreen, FileLines, SudoSwitch
from gridtui.tui.files.versions import FileVersionsScreen
from gridtui.tui.files.viewer import FileScreen

from ..fakes.files import CONFIG
from ..screens import until


async def wait_for_page(pilot: Pilot[int], kind: type[Screen[None]]) -> Any:
    """Wait until a page is on top and no request is running."""
    app = pilot.app

    def is_idle() -> bool:
        return not any(one.group in ("request", "decode", "preview", "compare", "files") for one in app.workers)

    await until(pilot, lambda: type(app.screen) is kind and app.screen.is_mounted and is_idle())
    return app.screen


def first_node(app: Dashboard) -> str:
    return next(iter(app.context.fleet.nodes))


async def _files(app: Dashboard, pilot: Pilot[int]) -> None:
    app.push_screen(FilesScreen(first_node(app), ""))
    (await wait_for_page(pilot, FilesScreen)).table.move_cursor(2)


async def _file(app: Dashboard, pilot: Pilot[int]) -> None:
    app.push_screen(FilesScreen(first_node(app), CONFIG))
    await wait_for_page(pilot, FileScreen)


async def _review(app: Dashboard, pilot: Pilot[int]) -> None:
    content = await app.context.fleet.files.read(first_node(app), CONFIG)
    edit = SavedEdit(content, short_hash(content.data))
    app.push_screen(FileReviewScreen(content, b"workers = 2\n", edit, SudoSwitch(), lambda: None))
    await wait_for_page(pilot, FileReviewScreen)


async def _versions(app: Dashboard, pilot: Pilot[int]) -> None:
    await _file(app, pilot)
    await pilot.press("=")
    (await wait_for_page(pilot, FileVersionsScreen)).table.move_cursor(1)
    await until(pilot, lambda: "+workers = 8" in app.screen.query_one(FileLines).lines)


async def _diff(app: Dashboard, pilot: Pilot[int]) -> None:
    await _versions(app, pilot)
    await pilot.press("d")
    await wait_for_page(pilot, FileDiffScreen)


class FinishedDownload(DownloadRun):
    async def finish(self) -> None:
        *good, bad = self.downloads
        bad.error = "permission denied"
        for one in good:
            one.bytes, one.saved = 4200, Path(self.destination, one.node, "app.conf")


async def _download(app: Dashboard, pilot: Pilot[int]) -> None:
    fleet = app.context.fleet
    run = FinishedDownload(fleet.files, fleet.push, list(fleet.nodes)[:18], CONFIG, "/home/ada", None)
    app.push_screen(DownloadScreen(run))
    await until(pilot, lambda: run.downloads[0].saved)


_ALL = (
    ("files", _files, FilesScreen),
    ("file", _file, FileScreen),
    ("file-review", _review, FileReviewScreen),
    ("file-versions", _versions, FileVersionsScreen),
    ("file-diff", _diff, FileDiffScreen),
    ("download", _download, DownloadScreen),
)
FILE_SCENES = {name: scene for name, scene, _ in _ALL}
FILE_SCREENS: dict[str, type[Screen[Any]]] = {name: kind for name, _, kind in _ALL}
