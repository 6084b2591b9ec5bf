"""Expands the short notation of `documents.yaml`, which explains it, into one JSON Schema (2020-12) per command."""

from __future__ import annotations

from functools import cache
from importlib.resources import files
from typing import Any

import yaml

Schema = dict[str, Any]

_PRIMITIVES = ("string", "integer", "number", "boolean", "null")


@cache
def _load(section: str) -> dict[str, Any]:
    source = yaml.safe_load(files(__name__).joinpath("documents.yaml").read_text("utf-8"))
    return _split_keys(source[section])


def _split_keys(entries: dict[str, Any]) -> dict[str, Any]:
    return {name: value for names, value in entries.items() for name in names.split(", ")}


def list_commands() -> list[str]:
    """Return the commands that have `--json`, such as `job list`."""
    return sorted(_load("commands"))


def build_schema(command: str) -> Schema:
    """Return a self-contained schema. It allows additional properties, because releases add fields. Raises KeyError."""
    definitions: dict[str, Schema] = {}
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": f"gridtui {command} --json",
        **_expand(_load("commands")[command], definitions),
        "$defs": dict(sorted(definitions.items())),
    }


def _expand(shape: Any, definitions: dict[str, Schema]) -> Schema:
    """Return the schema of a shape, and add the named types that it uses to `definitions`."""
    if isinstance(shape, list):
        return {"type": "array", "items": _expand(shape[0], definitions)}
    if isinstance(shape, dict):
        fields = _split_keys(shape)
        return {
            "type": "object",
            "properties": {name.rstrip("?"): _expand(value, definitions) for name, value in fields.items()},
            "required": [name for name in fields if not name.endswith("?")],
        }
    text, _, description = shape.partition("; ")
    return _expand_type(text, definitions) | ({"description": description} if description else {})


def _expand_type(text: str, definitions: dict[str, Schema]) -> Schema:
    if " | " in text or text.endswith("?"):
        options = [_expand_type(part, definitions) for part in text.replace("?", " | null").split(" | ")]
        is_plain = all(option.keys() == {"type"} for option in options)
        return {"type": [option["type"] for option in options]} if is_plain else {"anyOf": options}
    if text.startswith("("):
        return {"enum": [int(word) if word.isdigit() else word for word in text.strip("()").split()]}
    if text.endswith("[]"):
        return {"type": "array", "items": _expand_type(text[:-2], definitions)}
    if text.endswith("{}"):
        return {"type": "object", "additionalProperties": _expand_type(text[:-2], definitions)}
    if text in _PRIMITIVES:
        return {"type": text}
    if text == "any":
        return {}
    definitions[text] = _expand(_load("types")[text], definitions)
    return {"$ref": f"#/$defs/{text}"}
