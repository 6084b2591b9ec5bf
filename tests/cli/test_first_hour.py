"""What a new user types without the manual."""

import json
import sys
from importlib import metadata
from types import SimpleNamespace

import click
import pytest

from gridtui._base import extras
from gridtui.cli.main import COMMANDS, cli
from gridtui.inventory import load
from gridtui.jobs.spec.submission import decode_items


@pytest.fixture
def parse(monkeypatch):
    """Return the command that a line reaches, and its values."""
    monkeypatch.setattr(click.Command, "invoke", lambda self, ctx: (ctx.command_path, ctx.params))
    return lambda line: cli.main(line.split(), "gridtui", standalone_mode=False)


@pytest.mark.parametrize(
    ("line", "command", "values"),
    [
        *(
            (f"{name} web1 @db", name, {"where": "web1,@db"})
            for name in ("check", "facts", "posture", "ping", "logs", "gpus")
        ),
        ("history web1", "history show", {"where": "web1"}),
        ("status web1", "check", {"where": "web1"}),
        ("ls", "inventory list", {"where": ""}),
        ("playbook run base --dry-run", "playbook run", {"check": True}),
        ("push --check a b", "push", {"dry_run": True}),
        ("job dispatch --install", "job dispatch", {"install_unit": True}),
        ("watch --remove-unit", "watch", {"remove": True}),
        ("silence web1 --for 600", "silence", {"seconds": 600}),
    ],
)
def test_lines_that_work(parse, line, command, values):
    path, parsed = parse(line)
    assert path == f"gridtui {command}" and values.items() <= parsed.items()


def test_an_argument_replaces_the_variable_and_spellings_keep_theirs(parse, monkeypatch):
    monkeypatch.setenv("GRIDTUI_PING_WHERE", "@all")
    monkeypatch.setenv("GRIDTUI_PLAYBOOK_RUN_CHECK", "1")
    assert parse("ping web1")[1]["where"] == "web1" and parse("playbook run base")[1]["check"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["ping", "a", "-w", "b"], "cannot combine"),
        (["ping", ""], "is empty"),
        (["silence", "a", "--for", "2"], "2m, 2h or 2d"),
    ],
)
def test_lines_that_are_refused(program, words, message):
    done = program.run(*words)
    assert done.status == 2 and message in done.stderr


def test_help_is_grouped(program):
    listed = [
        line.split()[0]
        for line in program.run("help").stdout.partition("Monitor:")[2].partition("Options:")[0].splitlines()
        if line.startswith("  ") and line[2] != " "
    ]
    assert sorted(listed) == sorted(COMMANDS)
    text = program.run("help", "playbook", "run").stdout
    assert text.index("Examples:") < text.index("Rollback:") and "--dry-run" in text and "--check" not in text
    assert program.run("help", "playbook run").stdout == text


def test_ssh_runs_on_one_node(program):
    program.inventory("all: {hosts: {a: {}, b: {}}, vars: {ansible_connection: local}}\n")
    assert program.run("ssh", "a", "--", "exit", "7").status == 7
    assert "name one node" in program.run("ssh", "a,b").stderr
    assert program.run("--read-only", "ssh", "a", "--", "exit", "7").status == 2


@pytest.mark.parametrize(
    ("name", "text", "warning"),
    [
        ("a.ini", "[g]\nweb1\n[g:vars]\nsite=berlin  # note\n", "a.ini:4: the comment is part of the value of site"),
        ("a.ini", '[g]\nweb1 site=a # note\n[g:vars]\nb="a # b"\nc=3 # three\nd=a#b\n', ""),
        ("a.ini", "web1 site=a\u00a0rack=b\n", "a.ini:1: U+00A0"),
        ("a.YAML", "g:\n  hosts:\n    web1:\n      site\u00a0: a\n", "a.YAML:4: U+00A0"),
        ("a.YML", "g:\n  hosts:\n    web1:\n      site: a\u00a0b\n", ""),
    ],
)
def test_misread_files_cause_a_warning(tmp_path, name, text, warning):
    (tmp_path / name).write_text(text)
    inventory = load([tmp_path / name])
    assert (
        list(inventory.nodes) == ["web1"]
        and len(inventory.warnings) == bool(warning)
        and warning in "".join(inventory.warnings)
    )


def test_items_may_have_any_line_end():
    assert decode_items(b"a\rb\r\nc\n", "file") == ("a", "b", "c")


@pytest.mark.parametrize(
    ("marker", "source", "command"),
    [
        (
            "pipx_metadata.json",
            {"url": "file:///src", "dir_info": {}},
            "pipx install --force 'gridtui[mcp,serve] @ file:///src'",
        ),
        (
            "uv-receipt.toml",
            {"url": "https://h/g", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            "uv tool install --force 'gridtui[mcp,serve] @ git+https://h/g@abc'",
        ),
        ("pyvenv.cfg", {}, "-m pip install 'gridtui[mcp,serve]'"),
    ],
)
def test_a_missing_extra_names_the_command_for_this_installation(tmp_path, monkeypatch, marker, source, command):
    (tmp_path / marker).touch()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(extras.util, "find_spec", lambda name: name == "textual_serve")
    monkeypatch.setattr(
        metadata, "distribution", lambda name: SimpleNamespace(read_text=lambda file: json.dumps(source))
    )
    assert extras.describe_missing("mcp").endswith(command)
