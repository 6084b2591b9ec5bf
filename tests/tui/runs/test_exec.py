"""The exec screen: keys, confirmation, streaming and hostile output."""

from __future__ import annotations

import asyncio

import pytest
from textual import events
from textual.pilot import Pilot
from textual.widgets import Input

from gridtui.exec import ExecResult, ExecStatus, Task, log
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.kit.inputs import Prompt
from gridtui.tui.kit.output import OutputLines, OutputText, from_result
from gridtui.tui.kit.text import width
from gridtui.tui.runs.exec_screen import ExecScreen
from gridtui.tui.runs.results import ExecResults, ResultGroupLines

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, notices, screen_text, until, wait_for_start

MANY = Settings(guard=GuardSettings(confirm_above=1000))


async def opened(fleet: FakeFleet, pilot: Pilot[int], app: Dashboard) -> ExecScreen:
    """The exec screen over all nodes."""
    await wait_for_start(app, pilot)
    await pilot.press("asterisk", "x")
    await until(pilot, lambda: isinstance(app.screen, ExecScreen) and isinstance(app.focused, Prompt))
    screen = app.screen
    assert isinstance(screen, ExecScreen)
    return screen


async def run(pilot: Pilot[int], app: Dashboard, command: str = "hostname") -> None:
    """Type a command, wait for its end, and go to the results."""
    box = app.screen.query_one(Prompt)
    app.screen.set_focus(box)
    box.value = command
    await pilot.press("enter")
    await until(pilot, lambda: not app.navigator.run_screen("exec").running)
    await pilot.press("tab")
    await pilot.pause()


def groups(app: Dashboard) -> list[str]:
    """The lines at the left."""
    lines = app.screen.query_one(ResultGroupLines)
    return [" ".join("".join(words for words, _ in lines.parts(index)).split()) for index in range(lines.count)]


def shown(app: Dashboard) -> list[str]:
    """The lines at the right."""
    lines = app.screen.query_one(OutputLines)
    return ["".join(words for words, _ in lines.parts(index)).rstrip() for index in range(lines.count)]


@pytest.mark.quick
async def test_identical_output_is_folded_and_shown() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        assert "on all 14 nodes" in screen_text(app)
        await pilot.press(*"uname -a", "enter")
        await until(pilot, lambda: not app.navigator.run_screen("exec").running and groups(app))
        assert fleet.ran == [(Task("uname -a"), tuple(fleet.nodes))]
        first = groups(app)[0]
        assert first.startswith("● ") and "[" in first
        assert shown(app) == ["one", "two", "three"]
        assert any(line.endswith("exit 3 no such file") and line.startswith("✖") for line in groups(app))
        assert "failed" in screen_text(app) and "differ or failed" in screen_text(app)
        await pilot.press("tab", "end")
        assert any("no such file" in line for line in shown(app))
        last = log.read_last()
        assert last is not None and last.command == "uname -a" and len(last.outcomes) == 14


async def test_marked_nodes_are_the_target_else_the_selected_one() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"gpu", "enter")
        await until(pilot, lambda: app.focused is app.fleet_screen.nodes.table)
        wanted = app.fleet_screen.nodes.table.names
        await pilot.press("asterisk", "x")
        await until(pilot, lambda: isinstance(app.focused, Prompt))
        await run(pilot, app)
        assert fleet.ran[-1][1] == tuple(wanted) and len(wanted) < 14
        await pilot.press("escape", "U")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        await pilot.press("enter", "x")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen))
        await run(pilot, app)
        assert fleet.ran[-1][1] == (wanted[0],)


async def test_the_next_command_does_not_move_to_marked_nodes_that_the_page_lacks():
    fleet = FakeFleet(3)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        _marked, opened, _ = app.fleet_screen.nodes.table.names
        await pilot.press("space", "enter", "x")
        await until(pilot, lambda: isinstance(app.focused, Prompt))
        await run(pilot, app)
        app.screen.focus_results()
        await pilot.press("x")
        await run(pilot, app)
        assert [names for _, names in fleet.ran] == [(opened,), (opened,)]


async def test_the_prompt_starts_empty_and_options_end_with_their_target() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        one, two, *_ = app.fleet_screen.nodes.table.names
        await pilot.press("x", "f2", "f3", *"uptime")
        await until(pilot, lambda: f"{one} ❯ uptime" in screen_text(app) and "as root" in screen_text(app))
        await pilot.press("escape", "down", "x", *"id")
        assert f"{two} ❯ id" in screen_text(app)
        assert "as root" not in screen_text(app) and "timeout 10s" not in screen_text(app)
        await pilot.press("enter")
        await until(pilot, lambda: fleet.ran and not app.navigator.run_screen("exec").running)
        assert fleet.ran == [(Task("id"), (two,))]
        await pilot.press("up", "up")
        assert f"{two} ❯ uptime" in screen_text(app)  # it was never run, and is not lost


async def test_a_half_typed_command_survives_another_run() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await run(pilot, app)
        await pilot.press("x", *"half", "escape", "R")
        await until(pilot, lambda: len(fleet.ran) == 2 and not app.navigator.run_screen("exec").running)
        await pilot.press("x", "up", "up")
        assert app.screen.query_one(Prompt).value == "half"


async def test_typing_after_a_refused_prompt_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 30.0)
    app = make_dashboard(FakeFleet(3, settings=Settings(guard=GuardSettings(read_only=True))))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("x", *"squeue", "enter", "J")
        assert app.screen is app.fleet_screen and app.is_running
        monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 0.0)
        await pilot.press("J")
        await until(pilot, lambda: app.screen is not app.fleet_screen)


async def test_typing_after_a_prompt_without_targets_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 30.0)
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("a")
        await until(pilot, lambda: "alerts" in screen_text(app))
        alerts = app.screen
        await pilot.press("S", *"quiet Jobs", "enter")
        assert app.screen is alerts and app.is_running


async def test_typed_text_does_not_confirm_a_dialog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 30.0)
    fleet = FakeFleet(14, settings=Settings(guard=GuardSettings(confirm_above=13)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk", "x", *"id", "enter", *"systemctl")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        assert not fleet.ran
        monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 0.0)
        await pilot.press("y")
        await until(pilot, lambda: fleet.ran)


@pytest.mark.quick
@pytest.mark.invariant
async def test_read_only_mode_refuses_exec() -> None:
    fleet = FakeFleet(3, settings=Settings(guard=GuardSettings(read_only=True)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("x")
        await until(pilot, lambda: "read-only" in notices(app))
        assert app.screen is app.fleet_screen


@pytest.mark.quick
@pytest.mark.parametrize(("key", "runs"), [("n", 0), ("y", 1)])
async def test_many_nodes_need_confirmation(key: str, runs: int) -> None:
    fleet = FakeFleet(14, settings=Settings(guard=GuardSettings(confirm_above=13)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await pilot.press("f2", *"reboot", "enter")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "on all 14 nodes: " in screen_text(app))
        assert "reboot" in screen_text(app) and "as root" in screen_text(app)
        await pilot.press("enter", key)
        await until(pilot, lambda: not isinstance(app.screen, ConfirmScreen))
        if runs:
            await until(pilot, lambda: isinstance(app.screen, SecretScreen))
        await pilot.pause()
        assert len(fleet.ran) == runs


async def test_the_sudo_password_is_requested_and_not_retained() -> None:
    fleet = FakeFleet(2)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(fleet, pilot, app)
        await pilot.press("f2", "f3")
        await until(pilot, lambda: "as root  timeout 10s" in screen_text(app))
        await pilot.press(*"id", "enter")
        await until(pilot, lambda: isinstance(app.screen, SecretScreen) and "[sudo] password" in screen_text(app))
        await pilot.press(*"pssst", "enter")
        await until(pilot, lambda: fleet.secret == "pssst" and app.screen is screen)
        await until(pilot, lambda: not screen.running)
        assert fleet.ran[-1][0] == Task("id", sudo=True, timeout=10.0)
        assert "pssst" not in repr(vars(screen)) and "pssst" not in repr(vars(app.context.prompter))
        await pilot.press("f2", "f3", "f3", "f3", "f3", "f3")
        await until(pilot, lambda: "as root" not in screen_text(app) and "timeout 1" not in screen_text(app))
        assert not screen.options()


@pytest.mark.quick
async def test_history() -> None:
    fleet = FakeFleet(2)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        for command in ("one", "two", "one"):
            await run(pilot, app, command)
        await pilot.press("x")
        box = app.screen.query_one(Prompt)
        box.value = "draft"
        await pilot.press("up")
        assert box.value == "one"
        await pilot.press("up", "up")
        assert box.value == "two"
        await pilot.press("down", "down", "down")
        assert box.value == "draft"
        await pilot.press("escape")  # from the line to the results
        assert app.focused is app.screen.query_one(ResultGroupLines)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)


async def test_an_empty_command_is_refused() -> None:
    fleet = FakeFleet(2)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await pilot.press("enter")
        await until(pilot, lambda: "no command to run" in screen_text(app))
        await pilot.press("escape", "x")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen))
        app.navigator.run_screen("exec").names = ()
        await run(pilot, app)
        assert "no node is selected" in screen_text(app)
        assert not fleet.ran


@pytest.mark.quick
async def test_results_stream_and_the_first_stop_is_graceful() -> None:
    fleet = FakeFleet(14, settings=MANY)
    fleet.held = set(list(fleet.nodes)[:3])
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(fleet, pilot, app)
        await pilot.press(*"stubborn", "enter")
        await until(pilot, lambda: "▸ 3 running" in screen_text(app) and "● " in screen_text(app))
        assert groups(app)[0] == "▸ 3 running"
        assert "at it: ·[31m[b]50%[/]" in shown(app)[0]
        await pilot.press("tab", "R")
        await until(pilot, lambda: "another exec is still running" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("n")
        await until(pilot, lambda: app.screen is screen)
        assert not screen.stop_requests
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: "press again to force" in screen_text(app))
        assert screen.running
        await pilot.press("ctrl+c")
        await until(pilot, lambda: not screen.running)
        assert app.return_value is None  # Ctrl+C stopped the run, not the program
        assert "‖ 3 cancelled" in screen_text(app)
        screen.show_message("")
        await until(pilot, lambda: "may still be running on" in screen_text(app))
        await pilot.press("ctrl+c")
        await until(pilot, lambda: app.return_value == 0)


async def test_a_command_continues_in_the_background() -> None:
    fleet = FakeFleet(5, settings=MANY)
    fleet.held = set(fleet.nodes)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(fleet, pilot, app)
        await pilot.press(*"sleep 9", "enter")
        await until(pilot, lambda: screen.running)
        await pilot.press("tab", "backspace")
        await until(pilot, lambda: app.screen is app.fleet_screen and "exec running on 5" in screen_text(app))
        await pilot.press("q")
        await until(pilot, lambda: "exec is still running on 5 nodes" in screen_text(app))
        await pilot.press("n")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        fleet.let_go()
        await until(pilot, lambda: "exec: 5 nodes in" in notices(app))
        fleet.held.clear()
        await pilot.press("x")
        await until(pilot, lambda: app.screen is screen and groups(app))
        await pilot.press("escape")
        await pilot.press("q")
        await until(pilot, lambda: app.return_value == 0)


async def test_quitting_during_a_command() -> None:
    fleet = FakeFleet(5, settings=MANY)
    fleet.held = set(fleet.nodes)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(fleet, pilot, app)
        await pilot.press(*"sleep 9", "enter")
        await until(pilot, lambda: screen.running)
        await pilot.press("tab", "q")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: app.return_value == 0)


async def test_unfold_diff_and_retry_on_outliers() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await run(pilot, app)
        folded = groups(app)
        await pilot.press("enter")
        first = groups(app)[1]
        assert first in fleet.nodes
        await pilot.press("down", "enter")  # from one of its nodes: folded again, the cursor on the group
        assert groups(app) == folded
        await pilot.press("d", "down")
        await until(pilot, lambda: any(line == "+two and a half" for line in shown(app)) or "-three" in shown(app))
        assert "against the most common" in screen_text(app)
        await pilot.press("home")
        assert shown(app) == ["one", "two", "three"]
        await pilot.press("d")
        outliers = [name for name in fleet.nodes if fleet.answer(name, Task("hostname")).stdout != b"one\ntwo\nthree\n"]
        fleet.answer = lambda name, task: ExecResult(name, ExecStatus.OK, 0, b"one\ntwo\nthree\n")
        await pilot.press("R")
        await until(pilot, lambda: len(groups(app)) == 1)
        assert sorted(fleet.ran[-1][1]) == sorted(outliers)
        await pilot.press("R")
        await until(pilot, lambda: "no node differs" in screen_text(app))
        assert len(fleet.ran) == 2


@pytest.mark.quick
async def test_search_goes_through_all_groups() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await run(pilot, app)
        await pilot.press("n")
        await until(pilot, lambda: "no search text" in screen_text(app))
        await pilot.press("slash", *"t/wo")
        box = app.screen.query_one("#search", Input)
        assert box.value == "t/wo"
        box.value = "two"
        await pilot.press("enter")
        lines = app.screen.query_one(OutputLines)
        assert app.focused is lines and lines.cursor == 1
        assert ("two", "match") in lines.parts(1)
        first = app.screen.query_one(ResultGroupLines).key
        await pilot.press("n")
        await until(pilot, lambda: app.screen.query_one(ResultGroupLines).key != first)
        assert "in another group" in screen_text(app)
        await pilot.press("N")
        await until(pilot, lambda: app.screen.query_one(ResultGroupLines).key == first)
        await pilot.press("slash")
        app.screen.query_one("#search", Input).value = "nowhere at all"
        await pilot.press("enter")
        await until(pilot, lambda: "not found" in screen_text(app))
        await pilot.press("slash", "escape")
        assert isinstance(app.screen, ExecScreen) and app.focused is lines


HOSTILE = (
    b"\x1b[2J\x1b]0;owned\x07[red]markup[/]\r\n"
    + b"wide \xe3\x83\x87\xe3\x83\xbc\xe3\x82\xbf " * 60
    + b"\nnot utf-8 \xff\xfe \xe2\x80\xae over\n"
    + b"x" * 500_000
    + b"\n\ttab\there\n"
)


async def test_hostile_output_is_plain_text() -> None:
    fleet = FakeFleet(3)
    fleet.answer = lambda name, task: ExecResult(
        name, ExecStatus.FAILED, 1, HOSTILE, b"[b]e\x1bc[/]", error="[i]\x1b[5m no"
    )
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await run(pilot, app, "printf '[red]\x1b[2J'")
        await until(pilot, lambda: "[red]markup[/]" in screen_text(app))
        for _ in range(3):
            text = screen_text(app)
            assert not any(char in text for char in "\x1b\x07\r\t\u202e")
            assert all(width(line) == 160 for line in text.splitlines())
            await pilot.press("right")
        assert "[b]e·c[/]" not in shown(app)[-3]  # scrolled out of view
        await pilot.press("left", "left", "left", "left")
        assert shown(app)[0] == "··[2J·]0;owned·[red]markup[/]"[1:]
        assert "        tab     here" in shown(app)
        await pilot.press("d", "n", "slash")
        app.screen.query_one("#search", Input).value = "[red]"
        await pilot.press("enter")
        await until(pilot, lambda: ("[red]", "match") in app.screen.query_one(OutputLines).parts(0))


@pytest.mark.parametrize("start", [0, 1, 3, 7, 64])
def test_lines_fit_their_width(start: int) -> None:
    built = from_result(ExecResult("a", ExecStatus.OK, 0, HOSTILE))
    for index in range(built.count):
        for cells in (1, 2, 17):
            assert width("".join(words for words, _ in built.parts(index, start, cells, "a"))) <= cells


def test_a_page_notes_missing_output() -> None:
    def lines(outcome: ExecResult) -> list[str]:
        built = from_result(outcome)
        return ["".join(words for words, _ in built.parts(index, 0, 80)) for index in range(built.count)]

    assert lines(ExecResult("a", ExecStatus.OK, 0)) == ["no output"]
    assert lines(ExecResult("a", ExecStatus.OK, 0, b"a\n\nb")) == ["a", "", "b"]
    reported = lines(
        ExecResult("a", ExecStatus.CANCELLED, None, b"a\n", b"b\n", truncated=True, left=True, error="stopped")
    )
    assert reported == [
        "a",
        "── standard error ──",
        "b",
        "stopped",
        "output truncated",
        "processes may still be running on the node",
    ]


def test_search_uses_smart_case() -> None:
    built = OutputText([("text", [b"Error", b"error", "\u0130ERROR".encode()])])
    assert built.find("error", 0, 1, including=True) == 0
    assert built.find("ERROR", 0, 1, including=True) == 2
    assert built.find("error", 2, -1) == 1
    assert built.find("error", 2, 1) is None
    assert ("ERROR", "match") in built.parts(2, 0, 40, "ERROR")


def test_results_across_retries() -> None:
    results = ExecResults()
    results.start(["a", "b", "c"])
    assert results.most_common() is None and results.outliers() == []
    for name, out in (("a", b"1"), ("b", b"2"), ("c", b"1")):
        results.add(ExecResult(name, ExecStatus.OK, 0, out))
    assert [sorted(group.names) for group in results.groups()] == [["a", "c"], ["b"]]
    assert results.outliers() == ["b"]
    results.start(["b"])
    results.on_output("b", [b"x", b"y"])
    results.on_output("a", [b"it has ended"])
    assert results.running == {"b": b"y"}
    assert len(results.groups()) == 1
    results.add(ExecResult("b", ExecStatus.UNREACHABLE, error="u@h:1: refused", layer="tcp"))
    assert [group.ran for group in results.groups()] == [True, False]
    assert not any(outcome.stdout for outcome in results.outcomes.values())


async def test_a_thousand_nodes_with_a_thousand_lines_each_stay_responsive() -> None:
    fleet = FakeFleet(1000, settings=MANY)
    lines = b"".join(b"line %d of some length, as logs have them\n" % number for number in range(1000))

    def answer(name: str, task: Task) -> ExecResult:
        return ExecResult(name, ExecStatus.OK, 0, lines if name.endswith("0") else lines + name.encode() + b"\n")

    fleet.answer = answer
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(fleet, pilot, app)
        await run(pilot, app)
        assert len(groups(app)) == 901
        assert app.screen.query_one(OutputLines).count == 1000
        for key in ("down", "down", "end", "d", "home", "d", "R"):
            await pilot.press(key)
        assert len(fleet.ran[-1][1]) == 900
        assert len(list(app.screen.walk_children())) < 20  # a widget for each node or line would take minutes
        await asyncio.sleep(0)


async def test_examples_keys_that_apply_and_copied_output() -> None:
    fleet = FakeFleet(2)
    line = "a\tb" + "c" * 300
    fleet.answer = lambda name, task: ExecResult(name, ExecStatus.OK, 0, f"{line}\n\x1b[2J\n".encode())
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(fleet, pilot, app)
        keys = ("sudo", "search", "diff", "rerun", "mark_failed", "show_node", "save_command")
        assert "Examples" in screen_text(app) and list(filter(screen.applies, keys)) == ["sudo"]
        await pilot.press("shift+tab", "down", "enter", "enter")
        await until(pilot, lambda: "uname -r  ● 2 ok" in screen_text(app))
        await pilot.press("tab")
        assert list(filter(screen.applies, keys)) == ["search", "save_command"]
        assert shown(app)[0].endswith("c…")
        copied = {label: value() if callable(value) else value for label, value in screen.copy_choices()}
        assert copied["output"] == f"{line}\n·[2J"
        assert copied["output of all nodes"] == f"--- db01,gpu02: ok\n{line}\n·[2J"


async def test_the_prompt_runs_no_part_of_a_paste_and_no_misplaced_selection():
    fleet = FakeFleet(3, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        prompt = (await opened(fleet, pilot, app)).query_one(Prompt)
        app.post_message(events.Paste("cd /srv/old\rrm -rf *\r"))
        await until(pilot, lambda: "dropped all 2 pasted lines" in notices(app))
        app.post_message(events.Paste(f"\nreboot \\\n-w\t{next(iter(fleet.inventory.nodes))}\n"))
        await until(pilot, lambda: prompt.value == f"reboot -w {next(iter(fleet.inventory.nodes))}")
        await pilot.press("enter")
        await until(pilot, lambda: "nothing was run" in screen_text(app))
        await pilot.press("ctrl+c")
        assert prompt.value == "" and app.return_code is None
        await pilot.press("ctrl+c")
    assert app.return_code == 0
