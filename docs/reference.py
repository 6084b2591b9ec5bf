"""Regenerate the marked tables of REFERENCE.md from the code: `python docs/reference.py`."""

from __future__ import annotations

import ast
import inspect
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import is_dataclass
from itertools import pairwise
from pathlib import Path

import click
from textual.keys import key_to_character

from gridtui.cli.base import SPELLINGS
from gridtui.cli.main import COMMANDS, cli
from gridtui.monitor.posture import CHECKS
from gridtui.settings import Settings
from gridtui.tui.actions import REGISTRY

PAGE = Path(__file__).with_name("REFERENCE.md")
Rows = Iterator[Sequence[str]]


def command_rows(group: click.Group, prefix: str = "") -> Rows:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from command_rows(command, f"{prefix}{name} ")
            continue
        usage = " ".join([prefix + name, *command.collect_usage_pieces(context)[1:]])
        options = [
            "/".join(flag for flag in option.opts + option.secondary_opts if flag not in SPELLINGS.values())
            for option in command.params
            if isinstance(option, click.Option) and option.expose_value and not option.hidden
        ]
        summary = command.get_short_help_str(200) if prefix else COMMANDS[name]
        yield f"`{usage}`", summary, " ".join(f"`{option}`" for option in options)


def option_rows() -> Rows:
    for option in cli.params:
        if isinstance(option, click.Option):
            yield f"`{'/'.join(option.opts)}`", option.help or ""


def setting_rows(section: object, prefix: str = "") -> Rows:
    """Read descriptions from the source, because Python discards the docstrings of fields."""
    (definition,) = ast.parse(inspect.getsource(type(section))).body
    assert isinstance(definition, ast.ClassDef)
    for field, docstring in pairwise([*definition.body, None]):
        if isinstance(field, ast.AnnAssign):
            name = ast.unparse(field.target)
            default = getattr(section, name)
            if is_dataclass(default):
                yield from setting_rows(default, f"{prefix}{name}.")
            else:
                assert isinstance(docstring, ast.Expr), f"{prefix}{name} needs a docstring"
                yield f"`{prefix}{name}`", f"`{json.dumps(default)}`", ast.literal_eval(docstring.value)


def key_rows() -> Rows:
    scopes: dict[str, list[str]] = {"app": [], "list": []}
    for action in REGISTRY:
        keys = " ".join(f"`{format_key(key)}`" for key in action.key.split(",") if key)
        name = "" if action.name == action.text.replace(" ", "_") else f" (*{action.name}*)"
        for scope in action.scopes:
            scopes.setdefault(scope, []).append(f"{keys} {action.text}{name}")
    for title, entries in scopes.items():
        yield title, ", ".join(entries)


def format_key(key: str) -> str:
    """Show punctuation as its character: `?` for `question_mark`."""
    character = {"slash": "/", "plus": "+", "minus": "-"}.get(key) or key_to_character(key)
    return character if character and "!" <= character <= "~" else key


def posture_rows() -> Rows:
    for check in CHECKS:
        yield f"`{check.id}`", f"{check.severity.word}, {check.weight}", check.title, check.playbook


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [
        "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row) + " |" for row in (head, *rows)
    ]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def render(page: str) -> str:
    """Replace the text between each `<!-- begin NAME -->` and `<!-- end -->`."""
    tables = {
        "options": format_table(("Global option", "Purpose"), option_rows()),
        "commands": format_table(("Command", "Purpose", "Options"), command_rows(cli)),
        "settings": format_table(("Setting", "Default", "Meaning"), setting_rows(Settings())),
        "keys": format_table(("Scope", "Keys"), key_rows()),
        "posture": format_table(("Check", "Severity, weight", "Finding", "Playbook"), posture_rows()),
    }
    page = re.sub(
        r"(?s)(<!-- begin (\w+) -->).*?(<!-- end -->)",
        lambda match: f"{match[1]}\n\n{tables.pop(match[2])}\n\n{match[3]}",
        page,
    )
    assert not tables, f"missing markers: {', '.join(tables)}"
    return page


if __name__ == "__main__":
    PAGE.write_text(render(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
