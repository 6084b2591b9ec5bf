"""Fill in the placeholders of a shell command.

Values never enter the command's text. They are assigned to variables, and each placeholder becomes a reference to one. The shell does not
parse the result of an expansion, so even a misjudged quoting context cannot turn a value into code. Commands that parse their text a second
time, such as `sh -c`, accept only plain words.
"""

from __future__ import annotations

import difflib
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from ...errors import UsageError
from ...model import clean

NODE_PLACEHOLDERS = ("node", "address", "user", "port", "groups", "labels")
TARGET_PLACEHOLDERS = ("nodes", "nodeset")
LABEL = "label."
PlaceholderValues = Mapping[str, str | tuple[str, ...]]
"""Outside quotes, a tuple becomes one argument per item."""

_NAME = r"label\.[^\s{}]+|[A-Za-z_]\w*"
_TOKEN = re.compile(
    rf"""\$\{{|\{{(?P<escaped>\{{(?:{_NAME})\}})\}}|\{{(?P<name>{_NAME})\}}"""
    r"""|<<<|<<-?[ \t]*(?P<literal>['"\\]?)(?P<end>\w[\w.-]*)['"]?|\$?\(\(?|.""",
    re.DOTALL,
)
_PLAIN_WORD = re.compile(r"[\w@%+=:,./-]*")
_REPARSES = re.compile(
    r"(?<![\w.-])(?:(?:a|ba|da|k|z|c|tc|fi|s|pd|clu)?sh|eval|source|trap|let|declare|typeset|su|runuser|watch|tmux|screen|parallel|flock"
    r"|crontab|gridtui\b.*\bexec)(?![\w./-])|\$\{?SHELL|\(\(|\[\[ |\$\[|\$\{\w+(?:\[|:[^-=+?])|\]\+?="
)
"""Syntax and programs that evaluate text as shell code. In bash, that includes arithmetic."""
_INTERPRETER = re.compile(r"(?<![\w.-])(?:[gm]?awk|sed|perl|ruby|python[\d.]*)(?![\w./-])(?! +\S+\.(?:py|pl|rb)\b)")
"""Programs whose arguments are code that can start a shell."""
_CASE = re.compile(r"case\s+(?:\"[^\"]*\"|\S+)\s+in\s|esac\b")
_UNQUOTED = ("", "(", "`", "case")


class Placeholder(NamedTuple):
    name: str
    context: str
    """The innermost open quote, bracket or `case`, `<<` in a here-document, or empty."""
    evaluator: str
    """The program or syntax that would read the value as code, if any."""


def _scan(text: str) -> Iterator[tuple[re.Match[str], str, int]]:
    """Yield each token that may be a placeholder, with its quoting context and the start of its simple command (XCU 2.2, 2.7.4)."""
    stack = [""]
    at = 0
    start = 0
    documents: list[re.Match[str]] = []
    while match := _TOKEN.match(text, at):
        piece = match[0]
        inside = stack[-1]
        at = match.end()
        before = text[max(0, match.start() - 1) : match.start()]
        if match["name"] or match["escaped"]:
            yield match, inside, start
        elif piece == "\n" and documents and inside in (*_UNQUOTED, "<<", "<<'"):
            if inside in _UNQUOTED:
                stack.append("<<'" if documents[0]["literal"] else "<<")
            if text[at:].partition("\n")[0].lstrip("\t") == documents[0]["end"]:
                del stack[-1], documents[0]
        elif match["end"]:
            if inside in _UNQUOTED:
                documents.append(match)
            else:
                at = match.start() + 2
        elif piece == {"$'": "'", "(": ")", "((": ")"}.get(inside, inside):
            stack.pop()
        elif inside in _UNQUOTED and (keyword := _CASE.match(text, match.start())) and before in " \t\n;(":
            if keyword[0] != "esac":
                stack.append("case")  # the `)` of a pattern closes nothing
            elif inside == "case":
                stack.pop()
        elif piece == "\\" and inside not in ("'", "<<'"):
            at += 1
        elif inside in ("'", "$'", "<<'"):
            continue
        elif piece in ("`", "$(", "$((") or (piece in ("(", "((") and inside in _UNQUOTED):
            stack += ["(", "(("] if "((" in piece else [piece[-1]]
        elif inside == "((":
            stack += [inside] * piece.count("(")
        elif inside in _UNQUOTED:
            if piece in ("'", '"'):
                stack.append("$'" if before + piece == "$'" else piece)
            elif piece == "#" and before in " \t\n;":
                at += len(text[at:].partition("\n")[0])
            elif piece in ";|&\n" and not inside and before not in ("<", ">"):
                start = at


class CommandTemplate:
    """A command with `{name}` placeholders. Other braces stay as they are, and `{{name}}` gives `{name}`. Raises UsageError."""

    def __init__(self, text: str, parameters: Collection[str] = ()) -> None:
        known = (*NODE_PLACEHOLDERS, *TARGET_PLACEHOLDERS, *parameters)
        self._parts: list[str | Placeholder] = []
        self.ignored: list[str] = []
        """Words in braces that are not placeholders."""
        done = 0
        reparses = _REPARSES.search(text)
        for match, context, start in _scan(text):
            name = match["name"] or match["escaped"][1:-1]
            close = [name] if name.startswith(LABEL) else difflib.get_close_matches(name, known, 1, 0.8)
            if not close:
                self.ignored.append(match[0])
                continue
            if match["name"] and close != [name]:
                raise UsageError(
                    f"unknown placeholder {match[0]}", hint=f"use {{{close[0]}}}, or {{{match[0]}}} for the text itself"
                )
            if match["name"] and context == "<<'":
                raise UsageError(f"cannot fill in {match[0]} in a quoted here-document", hint="unquote its delimiter")
            evaluator = reparses or _INTERPRETER.search(text, start, match.start())
            placeholder = Placeholder(name, context, evaluator[0].strip() if evaluator else "")
            self._parts += [text[done : match.start()], match["escaped"] or placeholder]
            done = match.end()
        self._parts.append(text[done:])
        self.names = list(dict.fromkeys(part.name for part in self._parts if isinstance(part, Placeholder)))

    @property
    def per_node(self) -> bool:
        return any(name in NODE_PLACEHOLDERS or name.startswith(LABEL) for name in self.names)

    def script(self, values: PlaceholderValues) -> str:
        """The text for a POSIX shell. Raises UsageError for a value that cannot be passed safely."""
        variables = {name: f"_gridtui{number}" for number, name in enumerate(self.names)}

        def refer(part: Placeholder) -> str:
            _check_value(part, value := values[part.name])
            reference = f"${{{variables[part.name]}}}"
            if part.context in ("'", "$'"):
                return f'\'"{reference}"{part.context}'
            return f'"{reference}"' if part.context in _UNQUOTED and isinstance(value, str) else reference

        assignments = "".join(f"{variables[name]}={shlex.quote(_join(values[name]))}; " for name in self.names)
        return assignments + self._fill(refer)

    def preview(self, values: PlaceholderValues) -> str:
        """The equivalent command as a user would type it. Only for display; values may be missing."""

        def quote(part: Placeholder) -> str:
            value = values.get(part.name)
            if value is None:
                return f"{{{part.name}}}"
            if part.context in _UNQUOTED:
                return shlex.quote(value) if isinstance(value, str) else shlex.join(value)
            if part.context == "'":
                return _join(value).replace("'", "'\\''")
            special = {'"': r'[\\$`"]', "$'": r"[\\']"}.get(part.context, r"[\\$`]")
            return re.sub(special, r"\\\g<0>", _join(value))

        return self._fill(quote)

    def _fill(self, replace: Callable[[Placeholder], str]) -> str:
        return "".join(part if isinstance(part, str) else replace(part) for part in self._parts)


def _join(value: str | tuple[str, ...]) -> str:
    return value if isinstance(value, str) else " ".join(value)


def _check_value(part: Placeholder, value: str | tuple[str, ...]) -> None:
    split = part.context in _UNQUOTED and not isinstance(value, str)
    for word in (value,) if isinstance(value, str) else value:
        if "\0" in word:
            raise UsageError(f"invalid {{{part.name}}}: contains a NUL character")
        if (part.evaluator or split) and not _PLAIN_WORD.fullmatch(word):
            reason = f"`{part.evaluator}` could run it as code" if part.evaluator else "a list needs plain words"
            raise UsageError(
                f"cannot use `{clean(word, 60)}` as {{{part.name}}}: {reason}",
                hint="use only letters, digits and _@%+=:,./-",
            )
