"""Placeholders in real shells, and the definition and storage of custom commands."""

from __future__ import annotations

import random
import shlex
import subprocess
from pathlib import Path

import pytest

from gridtui.errors import GridtuiError, SettingsError, UsageError
from gridtui.model import Node
from gridtui.settings import state_folder
from gridtui.sim.custom import fill_placeholders
from gridtui.tui.custom.model import CommandStore, parse_command, split_choices
from gridtui.tui.custom.tasks import build_task
from gridtui.tui.custom.template import CommandTemplate
from gridtui.tui.runs.operations import preview_task

from ..fakes.fleet import FakeFleet

SHELLS = ["dash", "bash", "busybox sh"]
PIECES = [
    "'",
    '"',
    "\\",
    "  ",
    "\n",
    "$(echo run)",
    "`echo run`",
    ";",
    "*",
    "$HOME",
    "{v}",
    "\nEND\n",
    ")",
    "#",
    "é",
    "!",
]
CONTEXTS = [
    "printf '[%s]\\n' {v}",
    "printf '%s\\n' '[{v}]'",
    'printf "%s\\n" "[{v}]"',
    'printf "[%s]\\n" "$(printf %s {v})"',
    "printf '[%s]\\n' \"$(printf %s '{v}')\"",
    'x=`printf %s {v}`; printf "[%s]\\n" "$x"',
    'printf "[%s]\\n" "${missing:-{v}}"',
    "# it's a comment {v}\n: \\' \"it's\" '\"\\' '<<A'; printf '[%s]\\n' {v}",
    "cat <<END\n[{v}]\nEND",
    ": <<-'A' <<B\nit's\n\tA\n\"\nB\nprintf '[%s]\\n' {v}",
    ": <<END-1\nit's\nEND-1\nprintf '[%s]\\n' {v}",
    'printf "[%s]\\n" "$(case a in (b) ;; a) printf %s {v};; esac)"',
    'printf "%s\\n" "$(case a in a) ;; esac)[{v}]"',
    "f() { case a in a) (printf '[%s]\\n' {v});; esac; }; f",
]


def run(shell: str, script: str, directory: Path) -> str:
    return subprocess.run(
        [*shell.split(), "-c", script], cwd=directory, capture_output=True, text=True, check=True
    ).stdout


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("text", CONTEXTS)
def test_values_arrive_unchanged(shell: str, text: str, tmp_path: Path) -> None:
    chance = random.Random(18)
    template = CommandTemplate(text, ["v"])
    values = ["".join(chance.choices(PIECES, k=6)) + "." for _ in range(20)]
    script = "\n".join(template.script({"v": value}) for value in values)
    assert run(shell, script, tmp_path) == "".join(f"[{value}]\n" for value in values)


@pytest.mark.parametrize(
    ("program", "text", "output"),
    [
        ("sh", "printf '[%s]' {nodes} '{nodes}' \"{nodes}\"", "[a][b][a b][a b]"),
        ("sh", "printf %s $(( ({n} + 1) << 1 )) '{n}'", "62"),
        ("sh", "sh -c 'printf %s {n}'", "2"),
        ("sh", "echo {v} | awk '{print $2}'", '"$x"\n'),
        ("sh", "printf '[%s]' '{v}' \"{v}\" {{n}}", '[it\'s "$x"][it\'s "$x"][{n}]'),
        ("bash", "printf %s $'\\'{v}\\t'", "'it's \"$x\"\t"),
    ],
)
def test_the_preview_does_the_same_as_the_script(program: str, text: str, output: str, tmp_path: Path) -> None:
    template = CommandTemplate(text, ["n", "v"])
    for fill in (template.script, template.preview):
        assert run(program, fill({"nodes": ("a", "b"), "n": "2", "v": 'it\'s "$x"'}), tmp_path) == output


@pytest.mark.parametrize(
    "text",
    [
        "awk '{print} {next} END {exit}'",
        "echo ${node} '${user}' {a,b} {1..3}; { :; }",
        "find -exec ls {} +",
        "docker ps --format '{{.Names}}{{end}}'",
    ],
)
def test_other_braces_are_left_alone(text: str) -> None:
    assert CommandTemplate(text).script({}) == text


@pytest.mark.parametrize(
    "text",
    [
        "eval echo {v}",
        "/bin/bash -c 'echo {v}'",
        "echo {v} | sh",
        "ssh a echo {v}",
        "echo $(({v}))",
        "[[ {v} -gt 1 ]]",
        "echo ${x:{v}}",
        "a[{v}]=1",
        "awk '/{v}/'",
        "awk 2>&1 '/{v}/'",
    ],
)
def test_commands_that_parse_twice_take_only_plain_words(text: str) -> None:
    template = CommandTemplate(text, ["v"])
    assert "web-01" in template.script({"v": "web-01"})
    with pytest.raises(UsageError, match="could run it as code"):
        template.script({"v": "a[$(echo)]"})


@pytest.mark.parametrize(
    ("document", "error"),
    [
        ({"command": " "}, "missing command"),
        ({"command": "x" * 10_001}, "at most 10,000"),
        ({"confrim": True}, "did you mean `confirm`"),
        ({"sudo": "yes"}, "sudo must be true or false"),
        ({"timeout": "soon"}, "invalid duration"),
        ({"timeout": 5, "terminal": True}, "cannot have a timeout"),
        ({"command": "ping {adress}"}, "unknown placeholder {adress}; use {address}"),
        ({"command": "cat <<'E'\n{node}\nE"}, "quoted here-document"),
        ({"parameters": {"unit": ""}}, "unused parameter `unit`"),
        ({"parameters": {"user": ""}}, "built-in placeholder"),
        ({"parameters": {"a": []}}, "list of choices"),
        ({"key": "x"}, "the key x is already bound to `exec`"),
        ({"key": "j"}, "bound to `down`"),
        ({"key": "f9"}, "bound to `quit`"),
        ({"key": "q"}, "bound to the command `first`"),
        ({"key": "contrl+x"}, "invalid key"),
    ],
)
def test_invalid_settings(document: dict[str, object], error: str) -> None:
    with pytest.raises(SettingsError, match=r"^dashboard\.commands\.second") as caught:
        CommandStore(
            {"first": {"command": "id", "key": "q"}, "second": {"command": "id", **document}}, {"quit": "f9"}, print
        )
    assert error in str(caught.value)


def test_saving_keeps_the_commands_of_other_dashboards() -> None:
    errors: list[GridtuiError] = []
    one, other = (CommandStore({}, {}, errors.append) for _ in range(2))
    assert one.all() == other.all() == []
    path = state_folder() / "commands.json"
    path.write_text('{"schema": 1, "commands": {"newer": {"colour": "red"}}}')
    one.update({"a": {"command": "id"}})
    with pytest.raises(UsageError, match="already exists"):
        other.update({"a": {"command": "w"}})
    other.update({"b": {"command": "w"}})
    assert [command.command for command in other.all()] == ["id", "w"]
    assert "newer: unknown setting" in str(errors[0]) and "colour" in path.read_text()


@pytest.mark.parametrize(
    ("node", "text", "error"),
    [
        (Node("a", "a"), "ls /{label.site}", "no such label"),
        (Node("a", "a"), "ls /{groups}", "no groups"),
        (Node("a", "a"), "ls /{labels}", "no labels"),
        (Node("a", "a", labels={"site": "-l"}), "ls {label.site}", "looks like an option"),
        (Node("a", "a", encrypted=frozenset({"address"})), "echo {address}", "encrypted"),
        (Node("a", "a", encrypted=frozenset({"labels"})), "echo {labels}", "encrypted"),
        (Node("a *", "a"), "echo {nodes}", "plain words"),
        (Node("a", "a", labels={"site": "x" * 100_000}), "echo {labels}", "too long"),
    ],
)
def test_unusable_values_are_refused(node: Node, text: str, error: str) -> None:
    with pytest.raises(UsageError, match=error):
        build_task(parse_command("c", {"command": text}), {}, [node.name], FakeFleet(1, [node]))


def test_simulated_nodes_understand_placeholders() -> None:
    command = parse_command("c", {"command": "echo {node} '={v}'", "parameters": {"v": ""}})
    task = build_task(command, {"v": "it's é"}, ["db01"], FakeFleet(1))
    assert shlex.split(fill_placeholders(task.command_for("db01"))) == ["echo", "db01", "=it's é"]


def test_a_quoted_bar_separates_no_choices() -> None:
    assert split_choices(r"""a=x|'y z' b='x|y' c="'|"|x\|y""") == {"a": ["x", "y z"], "b": ["x|y"], "c": ["'|", "x|y"]}


def test_the_confirmation_names_all_nodes_of_a_command_and_stays_short() -> None:
    nodes = [Node(name, name, labels={"site": name[0]}) for name in ("a1", "a2", "b1")]

    def preview(text: str) -> list[str]:
        task = build_task(parse_command("c", {"command": text}), {}, ["a1", "a2", "b1"], FakeFleet(1, nodes))
        return [line for line, _ in preview_task(task, list(task.scripts))]

    assert preview("ls {label.site}") == ["a[1-2]: ls a", "b1: ls b"]
    assert preview("id\n" * 50) == ["id"] * 10 + ["… and 40 more lines"]
