"""Values that a job gets as variables, and that exist only in memory: here, in the dispatcher, and in the node's runner.

The queue has their names. A process that knows the values sends them to the dispatcher's socket.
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
"""Of all secrets of a job. They travel in one datagram, and in one variable."""
_MAX_FILE_BYTES = 1_000_000
_ASSIGNMENT = re.compile(
    r"""[ \t]*(?:\#[^\n]*|(?:export[ \t]+)?([A-Za-z_]\w*)[ \t]*=[ \t]*
    (?:'([^']*)'[ \t]*(?:\#[^\n]*)?|"((?:\\.|[^"\\])*)"[ \t]*(?:\#[^\n]*)?|(?!['" \t])([^\n]*)))?(?:\n|\Z)""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$"}


def read_secrets(spec: Spec) -> dict[str, str]:
    """Return a job's secrets from its files and this process's variables. Raises UsageError, which never contains a value."""
    values = {name: value for path in spec.secret_files for name, value in read_file(Path(path)).items()}
    for name in spec.secrets:
        if name not in os.environ:
            raise UsageError(f"the secret {name} is not set on this machine", hint=f"read -rs {name} && export {name}")
        values[name] = os.environ[name]
    if len(json.dumps(values)) > MAX_BYTES:
        raise UsageError(f"the secrets are larger than {MAX_BYTES // 1000} kB")
    return values


def read_file(path: Path) -> dict[str, str]:
    """Parse lines `NAME=VALUE` in the manner of dotenv: with optional `export`, quotes and comments. Nothing is expanded."""
    text = script.decode_text(script.read_option_file(path, _MAX_FILE_BYTES, "the secrets"))
    values: dict[str, str] = {}
    position = 0
    while position < len(text):
        match = _ASSIGNMENT.match(text, position)
        if not match:
            line = text.count("\n", 0, position) + 1
            raise UsageError(f"invalid secret in {clean(str(path), 200)}, line {line}", hint="write NAME=VALUE")
        name, literal, escaped, bare = match.groups()
        if escaped is not None:
            literal = re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), escaped)
        elif bare is not None:
            literal = re.sub(r"[ \t]+#.*", "", text[match.start(4) - 1 : match.end(4)])[1:].strip()
        if name:
            values.update([parsers.check_variable(name, literal)])
        position = match.end()
    return values


def read_quietly(path: str) -> dict[str, str]:
    """Like `read_file`, but a pipe is not read, and an invalid file has no secrets."""
    try:
        return read_file(Path(path)) if os.path.isfile(path) else {}
    except UsageError:
        return {}


def list_variables(path: str) -> set[str]:
    """Return the names in a file of secrets, which may be stored."""
    values = read_quietly(path)
    # A bare token in base64 ends with `=`, so the secret itself would pass for a name.
    return {name for name, value in values.items() if value.strip("=")}


class SecretStore:
    """The secrets that this process knows, by submission."""

    def __init__(self) -> None:
        self.values: dict[int, Mapping[str, str]] = {}

    def lacks(self, number: int, spec: Spec) -> bool:
        return bool(spec.secrets or spec.secret_files) and number not in self.values

    def encode(self, number: int) -> bytes:
        return json.dumps([number, self.values[number]]).encode()

    def receive(self, message: bytes) -> None:
        """The first values count, so that all jobs of an array get the same."""
        with contextlib.suppress(ValueError, TypeError):
            number, values = json.loads(message)
            self.values.setdefault(number, dict(values))


def describe_wait(number: int, spec: Spec) -> str:
    names = ", ".join((*spec.secrets, *spec.secret_files))
    condition = f"set {', '.join(spec.secrets)}, and run " * bool(spec.secrets)
    return clean(
        f"its secret {names} was lost, because secrets are not stored; fix: {condition}gridtui job wait {number}"
    )
