"""Secrets: values that a job gets as environment variables, and that are never stored.

They exist only in memory: here, in the dispatcher, and in the node's runner. The queue has only their names. A process
that knows the values sends them to the dispatcher's socket.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

from ..errors import UsageError
from ..model import clean
from .model import Spec
from .spec import parsers, script

MAX_BYTES = 60_000
"""The limit for all secrets of a job together. They travel in one datagram, and in one variable."""
_MAX_FILE_BYTES = 1_000_000
_ASSIGNMENT = re.compile(
    r"""
    [ \t]*
    (?:
        \#[^\n]*                                                        # a line with only a comment
        |
        (?:export[ \t]+)? (?P<name>[A-Za-z_]\w*) [ \t]* = [ \t]*        # or NAME=, and then one of:
        (?:
            '(?P<single_quoted>[^']*)' [ \t]* (?:\#[^\n]*)?             # 'value', and perhaps a comment
            |
            "(?P<double_quoted>(?:\\.|[^"\\])*)" [ \t]* (?:\#[^\n]*)?   # "value" with escapes, and perhaps a comment
            |
            (?!['" \t]) (?P<bare>[^\n]*)                                # the rest of the line
        )
    )?                                                                  # or an empty line
    (?:\n|\Z)
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)
"""One entry in a file of secrets. A quoted value may have several lines."""
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}


def read_secrets(spec: Spec) -> dict[str, str]:
    """Return a job's secrets from its files and this process's variables.

    Raises UsageError, which never contains a value.
    """
    values: dict[str, str] = {}
    for path in spec.secret_files:
        values |= read_file(Path(path))
    for name in spec.secrets:
        if name not in os.environ:
            raise UsageError(f"the secret {name} is not set on this machine", hint=f"read -rs {name} && export {name}")
        values[name] = os.environ[name]
    if len(json.dumps(values)) > MAX_BYTES:
        raise UsageError(f"the secrets are larger than {MAX_BYTES // 1000} kB")
    return values


def read_file(path: Path) -> dict[str, str]:
    """Return the variables in a file with lines `NAME=VALUE`. Raises UsageError.

    As in dotenv files, there may be `export`, quotes and comments. Nothing is expanded.
    """
    text = script.decode_text(script.read_option_file(path, _MAX_FILE_BYTES, "the secrets"))
    values: dict[str, str] = {}
    position = 0
    while position < len(text):
        match = _ASSIGNMENT.match(text, position)
        if not match:
            line = text.count("\n", 0, position) + 1
            raise UsageError(f"invalid secret in {clean(str(path), 200)}, line {line}", hint="write NAME=VALUE")
        if match["name"]:  # otherwise a comment or an empty line
            # This returns both unchanged, or raises UsageError if a job cannot get such a variable.
            name, value = parsers.check_variable(match["name"], _extract_value(match))
            values[name] = value
        position = match.end()
    return values


def _extract_value(assignment: re.Match[str]) -> str:
    """Return the value from a match of `_ASSIGNMENT`, without quotes, escapes and comment."""
    if assignment["single_quoted"] is not None:
        return assignment["single_quoted"]
    if assignment["double_quoted"] is not None:
        return re.sub(r"\\(.)", _unescape, assignment["double_quoted"])

    # `#` begins a comment only after a blank: `A= #x` has an empty value, but `A=#x` has the value `#x`.
    # In both cases the group `bare` is `#x`. So the search for a comment includes the character before that group.
    start, end = assignment.span("bare")
    with_previous_character = assignment.string[start - 1 : end]
    without_comment = re.sub(r"[ \t]+#.*", "", with_previous_character)
    value = without_comment[1:]  # drop the previous character again
    return value.strip()


def _unescape(escape: re.Match[str]) -> str:
    """Return what a backslash and the following character stand for. An unknown escape stays as it is."""
    return _ESCAPES.get(escape[1], escape[0])


def read_quietly(path: str) -> dict[str, str]:
    """Like `read_file`, but return {} instead of raising UsageError, and for a pipe or other special file."""
    try:
        return read_file(Path(path)) if os.path.isfile(path) else {}
    except UsageError:
        return {}


def list_variables(path: str) -> set[str]:
    """Return the names in a file of secrets. Unlike the values, they may be stored."""
    values = read_quietly(path)
    # A line with only a token in base64, such as `c2VjcmV0MQ==`, reads as a name with the value "=" or "". That name
    # is the secret itself, so it is left out.
    return {name for name, value in values.items() if value.strip("=")}


class SecretStore:
    """The secrets that this process knows, by submission."""

    def __init__(self) -> None:
        self.values: dict[int, Mapping[str, str]] = {}

    def lacks(self, number: int, spec: Spec) -> bool:
        """Whether a submission has secrets whose values this process does not know."""
        return bool(spec.secrets or spec.secret_files) and number not in self.values

    def encode(self, number: int) -> bytes:
        """Return the message with which `receive` in another process gets a submission's secrets."""
        return json.dumps([number, self.values[number]]).encode()

    def receive(self, message: bytes) -> None:
        """Store the secrets in a message from `encode`, and ignore an invalid message.

        The first values for a submission count, so that all jobs of an array get the same.
        """
        with contextlib.suppress(ValueError, TypeError):
            number, values = json.loads(message)
            self.values.setdefault(number, dict(values))


def describe_wait(number: int, spec: Spec) -> str:
    """Say that a submission waits because no process knows its secrets, and how to provide them again."""
    names = ", ".join((*spec.secrets, *spec.secret_files))
    fix = f"gridtui job wait {number}"
    if spec.secrets:
        variables = ", ".join(spec.secrets)
        fix = f"set {variables}, and run {fix}"
    return clean(f"its secret {names} was lost, because secrets are not stored; fix: {fix}")
