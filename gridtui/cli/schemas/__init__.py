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
    """Return the section `commands` or `types` of documents.yaml."""
    source = yaml.safe_load(files(__name__).joinpath("documents.yaml").read_text("utf-8"))
    return _split_keys(source[section])


def _split_keys(entries: dict[str, Any]) -> dict[str, Any]:
    """Give each name in a key its own entry: `{"a, b": T}` becomes `{"a": T, "b": T}`."""
    split = {}
    for names, value in entries.items():
        for name in names.split(", "):
            split[name] = value
    return split


def list_commands() -> list[str]:
    """Return the commands that have `--json`, such as `job list`."""
    return sorted(_load("commands"))


def build_schema(command: str) -> Schema:
    """Return a self-contained schema. It allows additional properties, because releases add fields. Raises KeyError."""
    definitions: dict[str, Schema] = {}
    body = _expand(_load("commands")[command], definitions)  # also fills `definitions`
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": f"gridtui {command} --json",
        **body,
        "$defs": dict(sorted(definitions.items())),
    }


def _expand(shape: Any, definitions: dict[str, Schema]) -> Schema:
    """Return the schema of an entry of documents.yaml, and add the named types that it uses to `definitions`.

    A list with one item stands for an array. A mapping stands for an object, in which `name?` is an optional field. A
    string is `TYPE`, or `TYPE; description`.
    """
    if isinstance(shape, list):
        return {"type": "array", "items": _expand(shape[0], definitions)}
    if isinstance(shape, dict):
        fields = _split_keys(shape)
        properties = {name.rstrip("?"): _expand(value, definitions) for name, value in fields.items()}
        required = [name for name in fields if not name.endswith("?")]
        return {"type": "object", "properties": properties, "required": required}

    type_text, _, description = shape.partition("; ")
    schema = _expand_type(type_text, definitions)
    if description:
        schema["description"] = description
    return schema


def _expand_type(text: str, definitions: dict[str, Schema]) -> Schema:
    """Return the schema of a type in the short notation, and add the named types that it uses to `definitions`."""
    if " | " in text or text.endswith("?"):  # either of several types; `T?` is short for `T | null`
        alternatives = text.replace("?", " | null").split(" | ")
        schemas = [_expand_type(alternative, definitions) for alternative in alternatives]
        if all(schema.keys() == {"type"} for schema in schemas):
            return {"type": [schema["type"] for schema in schemas]}
        return {"anyOf": schemas}
    if text.startswith("("):  # one of these values, as in `(ok failed)`
        values = text.strip("()").split()
        return {"enum": [int(value) if value.isdigit() else value for value in values]}
    if text.endswith("[]"):
        return {"type": "array", "items": _expand_type(text.removesuffix("[]"), definitions)}
    if text.endswith("{}"):  # an object with any keys
        return {"type": "object", "additionalProperties": _expand_type(text.removesuffix("{}"), definitions)}
    if text in _PRIMITIVES:
        return {"type": text}
    if text == "any":
        return {}
    # Anything else is the name of an entry in the section `types`.
    definitions[text] = _expand(_load("types")[text], definitions)
    return {"$ref": f"#/$defs/{text}"}
