"""The file screens, used by their keys."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from gridtui.model import Layer
from gridtui.ops.files import model
from gridtui.tui.files.browser import FilesScreen
from gridtui.tui.files.editing import FileReviewScreen
from gridtui.tui.files.versions import FileVersionsScreen
from gridtui.tui.files.viewer import FileScreen
from gridtui.tui.shells import ShellSession

from ..fakes.files import CONFIG, SECRET
from ..fakes.fleet import FakeFleet
from ..screens import make_dashboard, notices, screen_text, until, wait_for_start
from .scenes import wait_for_page


class FileUser:
    def __init__(self, pilot, fleet):
        self.pilot = pilot
        self.app = pilot.app
        self.fleet = fleet
        self.node = next(iter(fleet.nodes))
        self.tree = fleet.files.trees[self.node]

    async def press(self, keys, text, page=None):
        """Press keys, and wait for a page and a text on it or in a notification."""
        await self.pilot.press(*keys.split())
        await until(self.pilot, lambda: text in screen_text(self.app) + notices(self.app))
        if page:
            await wait_for_page(self.pilot, page)


@pytest.fixture(autouse=True)
def _editor(monkeypatch):
    monkeypatch.setenv("VISUAL", "sed -i '1s/$/0/'")


@asynccontextmanager
async def browse(path="", page=FileScreen):
    async def run_foreground(argv):
        return await (await asyncio.create_subprocess_exec(*argv)).wait()

    app = make_dashboard(fleet := FakeFleet(8))
    app.context.shells.run_foreground = run_foreground
    async with app.run_test(size=(120, 30)) as pilot:
        await wait_for_start(app, pilot)
        user = FileUser(pilot, fleet)
        app.navigator.open_node(user.node)
        await pilot.pause()
        app.commands.run(app.commands.parse(f"files {path}"))
        await wait_for_page(pilot, page)
        yield user


@pytest.mark.quick
async def test_browse_filter_and_search():
    async with browse(page=FilesScreen) as user:
        await user.press("enter", "app.log", FilesScreen)
        await user.press("left", "▌ logs/", FilesScreen)
        await user.press("/ a p p enter", "1 of 10 entries")
        await user.press("enter", "1  workers = 4", FileScreen)
        await user.press("/ p e enter N", "line 9 of 9")
        await user.press("escape o", "Go to a path")
        await user.press("/ x enter", "cannot open x: no such file")
        await user.press("o", "Go to a path")
        await user.press("/ enter", "etc/")


async def test_a_directory_is_listed_again_after_a_shell():
    async with browse(page=FilesScreen) as user:
        assert "10 entries" in screen_text(user.app)
        del user.tree[CONFIG]
        user.fleet.now += 5
        user.app.context.shells.opened.append(ShellSession(user.node, user.fleet.now - 4, "here", ended=user.fleet.now))
        await user.press("", "9 entries")


async def test_search_scrolls_to_a_match_in_a_long_line():
    async with browse(CONFIG) as user:
        user.tree[CONFIG] = b"x" * 500 + b"needle"
        await user.press("R", "xxx", FileScreen)
        await user.press("/ n e enter", "xneedle")


async def test_large_file_is_shown_in_parts(monkeypatch):
    monkeypatch.setattr(model, "PART_SIZE", 64)
    async with browse(CONFIG) as user:
        await user.press("e", "cannot edit: larger than 64 B")
        await user.press("[", "part 2 of 2")


async def test_sudo_retries_the_refused_path():
    async with browse(SECRET, FilesScreen) as user:
        await user.press("", "permission denied; press F2 for sudo")
        await user.press("f2", "[sudo] password")
        await user.press("x enter", "root:*", FileScreen)


async def test_edit_twice_and_undo_twice(tmp_path):
    async with browse(CONFIG) as user:
        original = user.tree[CONFIG]
        for key, value in (("e", 40), ("e", 400), ("u", 40), ("u", 4)):
            before = user.tree[CONFIG]
            await user.press(key, f"+workers = {value} ", FileReviewScreen)
            assert user.tree[CONFIG] == before
            await user.press("w", f"1  workers = {value} ", FileScreen)
        assert user.tree[CONFIG] == original
        changes = [entry.description for entry in user.app.context.activity.entries()]
        assert changes == [f"edit {CONFIG}"] * 2 + [f"undo edit of {CONFIG}"] * 2
        assert not list(tmp_path.glob("**/edits/*"))


@pytest.mark.quick
async def test_edit_survives_a_failure_and_a_conflict():
    async with browse(CONFIG) as user:
        await user.press("e", "+workers = 40", FileReviewScreen)
        theirs = user.tree.pop(CONFIG) + b"theirs\n"
        await user.press("w", "your edit is kept in", FileReviewScreen)
        user.tree[CONFIG] = theirs
        await user.press("w", "-theirs", FileReviewScreen)
        await user.press("escape", "resumes your edit", FileScreen)
        await user.press("e", "saving overwrites that change", FileReviewScreen)
        await user.press("w", "Overwrite the other change?")
        assert user.tree[CONFIG] == theirs
        await user.press("y", "1  workers = 40 ", FileScreen)
        await user.press("u", "+theirs", FileReviewScreen)


async def test_discard_and_editors_that_change_nothing(monkeypatch, tmp_path):
    async with browse(CONFIG) as user:
        await user.press("e", "+workers = 40", FileReviewScreen)
        await user.press("d", "Discard your edit?")
        await user.press("y", "1  workers = 4 ", FileScreen)
        cases = ("no-such-editor", 0, "set VISUAL or EDITOR"), ("true", 1e9, "still open"), ("true", 0, "no changes")
        for editor, seconds, text in cases:
            monkeypatch.setattr("gridtui.tui.files.editing.DETACHED_WITHIN", seconds)
            monkeypatch.setenv("VISUAL", editor)
            await user.press("e", text, FileScreen)
            assert bool(list(tmp_path.glob("**/edits/*"))) == (text != "no changes")
        assert not user.fleet.files.edits


@pytest.mark.quick
async def test_compare_mark_and_download(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    async with browse(CONFIG) as user:
        names = list(user.fleet.nodes)
        user.fleet.fail(names[1], Layer.TCP, "refused")
        await user.press("=", "2 versions on 6 of 8 nodes", FileVersionsScreen)
        states = [(row.state[0][2:], len(row.names)) for row in user.app.screen.rows]
        assert states == [("most common", 5), ("differs", 1), ("missing", 1), ("unreachable", 1)]
        await user.press("down space", "+workers = 8")
        await user.press("d", "+1 -1")
        await user.press("escape escape d", "Nothing is overwritten")
        await user.press("enter", "saved from 2 of 2 nodes")
        for name in (names[0], names[3]):
            assert (tmp_path / name / "app.conf").read_bytes() == user.fleet.files.trees[name][CONFIG]


async def test_follow_opens_the_logs():
    async with browse(CONFIG) as user:
        opened = []
        user.app.navigator.open_logs = lambda nodes, file: opened.append((nodes, file))
        await user.pilot.press("f")
        await until(user.pilot, lambda: opened == [([user.node], CONFIG)])


async def test_a_quick_look_in_a_terminal_editor_leaves_no_copy(monkeypatch, tmp_path):
    (editor := tmp_path / "vi").write_text("#!/bin/sh\n")
    editor.chmod(0o755)
    monkeypatch.setenv("VISUAL", str(editor))
    monkeypatch.setattr("gridtui.tui.files.editing.DETACHED_WITHIN", 1e9)
    async with browse(CONFIG) as user:
        await user.press("e", "no changes", FileScreen)
        assert not list(tmp_path.glob("**/edits/*"))
