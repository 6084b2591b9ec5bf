"""Parsing, validation and completion of commands."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.errors import CommandError
from gridtui.tui.actions import REGISTRY
from gridtui.tui.commands import (
    ALIASES,
    COMMANDS,
    REST_OF_LINE,
    ArgumentSources,
    CommandSpec,
    check,
    complete,
    find_command,
    parse,
    usage,
)
from gridtui.tui.kit.completion import Completion

SOME = {
    command.name: command
    for command in (
        CommandSpec("node", "Open the page of a node", ("node",), 1),
        CommandSpec("next_theme", "Take the next theme"),
        CommandSpec("theme", "Wear a theme", ("theme",)),
        CommandSpec("filter", "Show only some", ("selection",)),
        CommandSpec("columns", "Choose columns", ("columns",), 1),
        CommandSpec("look", "Look another way", ("layout", "metric"), 1),
        CommandSpec("exec", "Run a command", ("command",), 1, stored=False),
        CommandSpec("silence", "Be silent", ("duration", "reason")),
        CommandSpec("history", "Look back", ("time",)),
        CommandSpec("quit", "Leave"),
    )
}
SOURCES: ArgumentSources = {
    "node": lambda: [("web1", "198.18.0.1"), ("web2", ""), ("db1", "")],
    "theme": lambda: [("gridtui-dark", ""), ("nord", "")],
    "column": lambda: [("state", "STATE"), ("name", "NODE"), ("cpu", "CPU")],
    "layout": lambda: [("map", ""), ("table", "")],
    "metric": lambda: [("cpu", ""), ("mem", "")],
    "command": lambda: [("uname -r", ""), ("uptime", "")],
    "duration": lambda: [("15m", ""), ("1h", "")],
    "time": lambda: [("1h", "")],
    "reason": lambda: [("new fans", ""), ("new disk", "")],
}


def selecting(text: str) -> list[Completion]:
    return [Completion("@web", "@web")] if "@web".startswith(text) else []


def offers(line: str) -> list[str]:
    return [offer.text for offer in complete(line, SOME, SOURCES, selecting)]


def test_palette_actions_are_commands() -> None:
    for action in REGISTRY:
        if action.palette and not {"list", "prompt", "line", "confirm", "secret", "help"}.issuperset(action.scopes):
            assert action.name in COMMANDS


def test_aliases_resolve_and_shadow_nothing() -> None:
    for short, name in ALIASES.items():
        assert name in COMMANDS and short not in COMMANDS


@pytest.mark.parametrize(
    ("line", "name", "words", "position"),
    [
        ("quit", "quit", "", 4),
        ("  quit  ", "quit", "", 8),
        ("q", "quit", "", 1),
        ("qui", "quit", "", 3),
        ("next-theme", "next_theme", "", 10),
        ("node web1", "node", "web1", 5),
        ("node   web1 ", "node", "web1", 7),
        ("n web1", "node", "web1", 2),
        ("filter @web & load>4", "filter", "@web & load>4", 7),
        ("filter", "filter", "", 6),
        ("exec echo  'a  b'", "exec", "echo  'a  b'", 5),
        ("silence 3h they are new", "silence", "3h they are new", 8),
    ],
)
def test_lines(line: str, name: str, words: str, position: int) -> None:
    call = parse(line, SOME)
    assert (call.command.name, call.arguments, call.position) == (name, words, position)


def test_free_form_arguments_are_accepted() -> None:
    for line in ("silence 3h", "silence 90m they are new", "history 14:30", "exec df -h"):
        check(parse(line, SOME), SOURCES)


@pytest.mark.parametrize(
    ("line", "message", "position"),
    [
        ("", "missing command; press Tab to list the choices", 0),
        ("   ", "missing command; press Tab to list the choices", 3),
        ("nodee", "unknown command `nodee`; did you mean `node`?", 0),
        (" zzz", "unknown command `zzz`; press Tab to list the choices", 1),
        ("ne", "", 0),
        ("\x1b[31m", "unknown command `\ufffd[31m`; press Tab to list the choices", 0),
        ("node", "`node` needs an argument: NODE; press Tab to list the choices", 4),
        ("quit now", "`quit` takes no argument; Leave", 5),
        ("reverse", "`reverse` is not available on this screen; Reverse the order", 0),
        ("node web3", "unknown node `web3`; did you mean `web2`?", 5),
        ("node web1 web2", "unexpected argument `web2`", 10),
        ("theme nrod", "unknown theme `nrod`; did you mean `nord`?", 6),
        ("columns name,cpo", "unknown column `cpo`; did you mean `cpu`?", 13),
        ("look map cpuu", "unknown metric `cpuu`; did you mean `cpu`?", 9),
    ],
)
def test_error_messages_and_positions(line: str, message: str, position: int) -> None:
    def read() -> None:
        check(parse(line, SOME), SOURCES)

    if not message:
        read()  # a unique prefix
        return
    with pytest.raises(CommandError) as caught:
        read()
    assert str(caught.value).replace("·", "\ufffd") == message
    assert caught.value.position == position


def test_an_ambiguous_prefix_lists_its_commands() -> None:
    with pytest.raises(CommandError, match="ambiguous command `ne`: nest, next_theme"):
        parse("ne", {**SOME, "nest": CommandSpec("nest", "")})


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("no", ["node "]),
        ("the", ["theme", "next_theme"]),
        ("next-t", ["next_theme"]),
        (" no", [" node "]),
        ("node ", ["node web1", "node web2", "node db1"]),
        ("node d", ["node db1"]),
        ("node web1 ", []),
        ("n w", ["n web1", "n web2"]),
        ("filter ", ["filter @web"]),
        ("filter  @w", ["filter  @web"]),
        ("columns ", ["columns state", "columns name", "columns cpu"]),
        ("columns name,", ["columns name,state", "columns name,cpu"]),
        ("columns name,c", ["columns name,cpu"]),
        ("look m", ["look map"]),
        ("look map ", ["look map cpu", "look map mem"]),
        ("exec up", ["exec uptime"]),
        ("exec uname ", ["exec uname -r"]),
        ("exec zz", []),
        ("silence ", ["silence 15m", "silence 1h"]),
        ("silence 1", ["silence 15m", "silence 1h"]),
        ("silence 2h ", ["silence 2h new fans", "silence 2h new disk"]),
        ("silence  2h  new f", ["silence  2h  new fans"]),
        ("history ", ["history 1h"]),
        ("quit ", []),
        ("zzz ", []),
    ],
)
def test_completion(line: str, found: list[str]) -> None:
    assert offers(line) == found


def test_usage() -> None:
    assert usage(SOME["node"]) == "node NODE"
    assert usage(SOME["look"]) == "look LAYOUT [METRIC]"
    assert usage(SOME["quit"]) == "quit"


PIECES = st.sampled_from([*SOME, *ALIASES, " ", "  ", ",", "web1", "nord", "cpu", "@", "-", "\t", "\x1b", "ÿ"])
LINES = st.one_of(st.text(max_size=30), st.lists(PIECES, max_size=6).map("".join))


@given(LINES)
def test_parsing_raises_only_command_errors(line: str) -> None:
    wrong: CommandError | None = None
    try:
        call = parse(line, SOME)
        check(call, SOURCES)
    except CommandError as error:
        wrong = error
    if wrong is None:
        assert line[call.position :].startswith(call.arguments)
    else:
        assert 0 <= wrong.position <= len(line)
        assert wrong.message.isprintable()


@pytest.mark.slow
@settings(max_examples=300)
@given(LINES)
def test_a_final_completion_parses(line: str) -> None:
    for offer in complete(line, SOME, SOURCES, selecting):
        word = line.split(" ")[0] if " " in line.strip() else ""
        if offer.final and (not word or find_command(word, SOME)):
            call = parse(offer.text, SOME)
            if call.command.args and call.command.args[0] not in REST_OF_LINE and not _has_earlier_arguments(line):
                check(call, SOURCES)


def _has_earlier_arguments(line: str) -> bool:
    """Whether there are arguments before the last one, which may be invalid."""
    before = line.lstrip().split(" ")[1:-1]
    before += line.rpartition(" ")[2].split(",")[:-1]
    return bool([word for word in before if word])
