"""Checks the output of every run with `--json` against its published schema. Import the fixture into a conftest."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from gridtui.cli.commands.job import ALIASES
from gridtui.cli.main import COMMANDS
from gridtui.cli.schemas import build_schema, list_commands

from .program import Done

DEFAULTS = {"audit": "list", "history": "show"}


@pytest.fixture(autouse=True)
def validate_json_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hooks into `Done`, which every runner returns."""
    initialise = Done.__init__

    def initialise_and_validate(done: Done, *args: Any, **options: Any) -> None:
        initialise(done, *args, **options)
        # An error of `check` is text, and a killed process may have stopped in the middle of its document.
        if done.out.startswith(b"{") and done.status >= 0 and (command := find_command(done.words)):
            for text in done.stdout.splitlines() if done.out.startswith(b'{"') else [done.stdout]:
                validate(command, json.loads(text))

    monkeypatch.setattr(Done, "__init__", initialise_and_validate)


def find_command(words: Sequence[str]) -> str | None:
    """Return the name of the command's schema, if the words ask for JSON."""
    own = words[: words.index("--")] if "--" in words else words
    if "--json" not in own and "--format json" not in " ".join(own):
        return None
    name, after = next(pair for pair in zip(own, (*own[1:], ""), strict=True) if pair[0] in COMMANDS)
    after = ALIASES.get(after, after) if name == "job" else after
    return next(one for one in (f"{name} {after}", f"{name} {DEFAULTS.get(name)}", name) if one in list_commands())


def validate(command: str, document: Any) -> None:
    """Fail if the document violates the schema or has a field that the schema does not declare."""
    _build_validator(command).validate(document)


@cache
def _build_validator(command: str) -> Draft202012Validator:
    def close(part: dict[str, Any]) -> dict[str, Any]:
        return part | {"additionalProperties": False} if "properties" in part else part

    return Draft202012Validator(json.loads(json.dumps(build_schema(command)), object_hook=close))
