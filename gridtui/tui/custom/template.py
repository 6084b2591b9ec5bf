"""Fill in the placeholders of a shell command, such as `{node}` in `ping {node}`.

Values never enter the command's text. They are assigned to variables, and each placeholder becomes a reference to one.
How that reference is written depends on the placeholder's "context": the innermost quote or bracket around it.

The shell does not parse the result of an expansion, so even a misjudged context cannot turn a value into code. Commands
that parse their text a second time, such as `sh -c`, accept only plain words.
"""

from __future__ import annotations

import difflib
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from ...errors import UsageError
from ...model import clean

NODE_PLACEHOLDERS = ("node", "address", "user", "port", "groups", "labels")
TARGET_PLACEHOLDERS = ("nodes", "nodeset")
LABEL = "label."
PlaceholderValues = Mapping[str, str | tuple[str, ...]]
"""Outside quotes, a tuple becomes one argument per item."""

_NAME = r"label\.[^\s{}]+|[A-Za-z_]\w*"
"""What may stand in braces: `label.site`, or a word such as `node`."""
_TOKEN = re.compile(
    r"\$\{"  # the shell's own `${`, which starts no placeholder
    rf"|\{{(?P<escaped>\{{(?:{_NAME})\}})\}}"  # `{{name}}`
    rf"|\{{(?P<name>{_NAME})\}}"  # `{name}`
    r"|<<<"  # a here-string, which starts no here-document
    r"""|<<-?[ \t]*(?P<quote>['"\\]?)(?P<delimiter>\w[\w.-]*)['"]?"""  # `<<END` or `<<'END'`
    r"|\$?\(\(?"  # `(`, `((`, `$(` or `$((`
    r"|.",  # any other character
    re.DOTALL,
)
_PLAIN_WORD = re.compile(r"[\w@%+=:,./-]*")
"""A word in which no character is special to the shell."""
_REPARSES = re.compile(
    r"(?<![\w.-])(?:"  # one of these programs, as a whole word:
    r"(?:a|ba|da|k|z|c|tc|fi|s|pd|clu)?sh"
    r"|eval|source|trap|let|declare|typeset"
    r"|su|runuser|watch|tmux|screen|parallel|flock|crontab|gridtui\b.*\bexec"
    r")(?![\w./-])"
    r"|\$\{?SHELL"  # `$SHELL` or `${SHELL}`
    r"|\(\(|\[\[ |\$\["  # arithmetic in `((`, `[[ ` or `$[`
    r"|\$\{\w+(?:\[|:[^-=+?])"  # `${array[index]}` or `${text:offset}`
    r"|\]\+?="  # `array[index]=`
)
"""Syntax and programs that evaluate text as shell code. In bash, that includes arithmetic."""
_INTERPRETER = re.compile(r"(?<![\w.-])(?:[gm]?awk|sed|perl|ruby|python[\d.]*)(?![\w./-])(?! +\S+\.(?:py|pl|rb)\b)")
"""Programs whose arguments are code that can start a shell, unless a script such as `tool.py` follows the name."""
_CASE = re.compile(r"(?P<opening>case\s+(?:\"[^\"]*\"|\S+)\s+in\s)|esac\b")
"""The words that open or close a `case` command."""
_MIN_SIMILARITY = 0.8
"""A word in braces that is this similar to a placeholder counts as a misspelling of it."""

# A context is named by the text that opens it: `'`, `$'`, `"`, a backquote, `(`, `((`, `case`, or one of these.
_TOP_LEVEL = ""
_HERE_DOCUMENT = "<<"
_QUOTED_HERE_DOCUMENT = "<<'"
_UNQUOTED = (_TOP_LEVEL, "(", "`", "case")
"""The contexts that hold commands."""
_LITERAL = ("'", "$'", _QUOTED_HERE_DOCUMENT)
"""The contexts in which the shell expands nothing."""
_CLOSING_TOKENS = {"'": "'", "$'": "'", '"': '"', "`": "`", "(": ")", "((": ")"}
"""The token that closes each context. `((` is recorded as two contexts, so that each `)` closes one."""


class Placeholder(NamedTuple):
    """One occurrence of a placeholder in a command."""

    name: str
    context: str
    """The innermost open quote, bracket or `case`, `<<` in a here-document, or empty."""
    evaluator: str
    """The program or syntax that would read the value as code, if any."""


class _Scanner:
    """Finds the possible placeholders in a command, and follows its quoting (POSIX, XCU 2.2 and 2.7.4)."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0
        """Where the next token starts."""
        self._contexts = [_TOP_LEVEL]
        """The open contexts, the innermost last."""
        self._command_start = 0
        """Where the current simple command starts."""
        self._here_documents: list[re.Match[str]] = []
        """The `<<END` tokens whose documents have not ended yet."""

    def scan(self) -> Iterator[tuple[re.Match[str], str, int]]:
        """Yield each `{name}` and `{{name}}`, with its context and the start of its simple command."""
        while match := _TOKEN.match(self._text, self._position):
            self._position = match.end()
            if match["name"] or match["escaped"]:
                yield match, self._contexts[-1], self._command_start
            else:
                self._read_token(match)

    def _read_token(self, match: re.Match[str]) -> None:
        """Open or close a context if this token does so."""
        symbol = match[0]
        context = self._contexts[-1]
        # A line break within quotes or arithmetic neither starts nor ends a here-document.
        ends_line = symbol == "\n" and context in (*_UNQUOTED, _HERE_DOCUMENT, _QUOTED_HERE_DOCUMENT)
        if ends_line and self._here_documents:
            self._start_here_document_line()
        elif match["delimiter"] and context in _UNQUOTED:  # `<<END`, whose document begins on the next line
            self._here_documents.append(match)
        elif match["delimiter"]:  # `<<` is ordinary text here, but the rest of the token may have a quote
            self._position = match.start() + len("<<")
        elif symbol == _CLOSING_TOKENS.get(context):
            self._contexts.pop()
        elif symbol == "\\" and context not in ("'", _QUOTED_HERE_DOCUMENT):
            self._position += 1  # skip the escaped character
        elif context in _LITERAL:
            pass  # nothing opens in here
        elif symbol == "$((" or (symbol == "((" and context in _UNQUOTED):
            self._contexts += ["(", "(("]  # arithmetic ends with `))`, and each `)` closes one context
        elif symbol == "$(" or (symbol == "(" and context in _UNQUOTED):
            self._contexts.append("(")
        elif symbol == "`":
            self._contexts.append("`")
        elif context == "((":
            if symbol in ("(", "(("):  # each bracket within arithmetic needs a `)` of its own
                self._contexts += ["(("] * len(symbol)
        elif context in _UNQUOTED:
            self._read_unquoted_token(match)

    def _start_here_document_line(self) -> None:
        """Enter the next here-document if none is open, and leave it if the line that starts is its delimiter."""
        document = self._here_documents[0]
        if self._contexts[-1] in _UNQUOTED:
            self._contexts.append(_QUOTED_HERE_DOCUMENT if document["quote"] else _HERE_DOCUMENT)
        if self._rest_of_line().lstrip("\t") == document["delimiter"]:  # `<<-` allows tabs before it
            self._contexts.pop()
            self._here_documents.pop(0)

    def _read_unquoted_token(self, match: re.Match[str]) -> None:
        """Handle what has a meaning only outside quotes: `case`, opening quotes, comments and the ends of commands."""
        symbol = match[0]
        context = self._contexts[-1]
        # The start of the text is like the start of a line.
        previous = self._text[match.start() - 1] if match.start() > 0 else "\n"

        keyword = _CASE.match(self._text, match.start())
        is_start_of_word = previous in " \t\n;("
        if keyword and is_start_of_word:
            if keyword["opening"]:
                self._contexts.append("case")  # so that the `)` of a pattern closes nothing
            elif context == "case":  # the keyword is `esac`
                self._contexts.pop()
        elif symbol == "'" and previous == "$":
            self._contexts.append("$'")
        elif symbol in ("'", '"'):
            self._contexts.append(symbol)
        elif symbol == "#" and previous in " \t\n;":
            self._position += len(self._rest_of_line())  # skip the comment
        elif symbol in (";", "|", "&", "\n"):
            is_redirection = previous in ("<", ">")  # such as `2>&1`
            if context == _TOP_LEVEL and not is_redirection:
                self._command_start = self._position

    def _rest_of_line(self) -> str:
        line, _, _ = self._text[self._position :].partition("\n")
        return line


class CommandTemplate:
    """A shell command with `{name}` placeholders.

    Other braces stay as they are, and `{{name}}` gives `{name}`. `parameters` are the names that the command may use
    besides the built-in ones. Raises UsageError for a placeholder that is misspelt or cannot be filled in.
    """

    def __init__(self, text: str, parameters: Collection[str] = ()) -> None:
        self._parts: list[str | Placeholder] = []
        self.ignored: list[str] = []
        """Words in braces that are not placeholders."""
        self._split_into_parts(text, known=(*NODE_PLACEHOLDERS, *TARGET_PLACEHOLDERS, *parameters))

        names = [part.name for part in self._parts if isinstance(part, Placeholder)]
        self.names = list(dict.fromkeys(names))
        """The names of the placeholders, without duplicates."""

    def _split_into_parts(self, text: str, known: Sequence[str]) -> None:
        """Fill `_parts` with the pieces of text and the placeholders between them, and fill `ignored`.

        `known` are the valid names. A word in braces that resembles none of them stays text. One that resembles a name
        but differs from it is taken for a typo, and raises UsageError.
        """
        reparses = _REPARSES.search(text)
        copied_until = 0
        for match, context, command_start in _Scanner(text).scan():
            name = match["name"] or match["escaped"].strip("{}")
            closest = _find_closest_name(name, known)
            if closest is None:
                self.ignored.append(match[0])
                continue

            self._parts.append(text[copied_until : match.start()])
            copied_until = match.end()
            if match["escaped"]:  # `{{node}}` becomes the text `{node}`
                self._parts.append(match["escaped"])
                continue

            written = match[0]
            if closest != name:
                hint = f"use {{{closest}}}, or {{{written}}} for the text itself"
                raise UsageError(f"unknown placeholder {written}", hint=hint)
            if context == _QUOTED_HERE_DOCUMENT:
                raise UsageError(f"cannot fill in {written} in a quoted here-document", hint="unquote its delimiter")
            # `eval` and the like count anywhere in the text. An interpreter, such as awk, counts only before the
            # placeholder and in the same simple command.
            evaluator = reparses or _INTERPRETER.search(text, command_start, match.start())
            self._parts.append(Placeholder(name, context, evaluator[0].strip() if evaluator else ""))
        self._parts.append(text[copied_until:])

    @property
    def per_node(self) -> bool:
        """Whether a placeholder has a different value for each node."""
        return any(name in NODE_PLACEHOLDERS or name.startswith(LABEL) for name in self.names)

    def script(self, values: PlaceholderValues) -> str:
        """The text for a POSIX shell, such as `_gridtui0=web1; ping "${_gridtui0}"`.

        Raises UsageError for a value that cannot be passed safely.
        """
        variables = {name: f"_gridtui{number}" for number, name in enumerate(self.names)}
        assignments = ""
        for name, variable in variables.items():
            quoted_value = shlex.quote(_join(values[name]))
            assignments += f"{variable}={quoted_value}; "

        def refer_to_variable(placeholder: Placeholder) -> str:
            value = values[placeholder.name]
            _check_value(placeholder, value)
            reference = "${" + variables[placeholder.name] + "}"
            if placeholder.context in ("'", "$'"):
                # Close the single quotes, expand the variable in double quotes, and open the single quotes again.
                return f'\'"{reference}"{placeholder.context}'
            if placeholder.context in _UNQUOTED and isinstance(value, str):
                return f'"{reference}"'
            return reference  # already within quotes, or a list that the shell must split

        return assignments + self._fill(refer_to_variable)

    def preview(self, values: PlaceholderValues) -> str:
        """The equivalent command as a user would type it. Only for display; values may be missing."""

        def show_value(placeholder: Placeholder) -> str:
            value = values.get(placeholder.name)
            if value is None:
                return "{" + placeholder.name + "}"
            return _quote_for_context(value, placeholder.context)

        return self._fill(show_value)

    def _fill(self, replace: Callable[[Placeholder], str]) -> str:
        """The command's text, with each placeholder replaced by what `replace` returns for it."""
        return "".join(part if isinstance(part, str) else replace(part) for part in self._parts)


def _find_closest_name(name: str, known: Sequence[str]) -> str | None:
    """Return the `known` name that `name` is, or is probably a misspelling of, or None. Any `label.KEY` is valid."""
    if name.startswith(LABEL):
        return name
    similar = difflib.get_close_matches(name, known, n=1, cutoff=_MIN_SIMILARITY)
    return similar[0] if similar else None


def _quote_for_context(value: str | tuple[str, ...], context: str) -> str:
    """Write a value so that the shell would read it literally in this context."""
    if context in _UNQUOTED:
        return shlex.quote(value) if isinstance(value, str) else shlex.join(value)
    if context == "'":
        return _join(value).replace("'", "'\\''")  # close the quotes, add an escaped quote, and open them again

    if context == '"':
        special_characters = r'[\\$`"]'
    elif context == "$'":
        special_characters = r"[\\']"
    else:  # a here-document or arithmetic
        special_characters = r"[\\$`]"
    return re.sub(special_characters, r"\\\g<0>", _join(value))  # a backslash before each


def _join(value: str | tuple[str, ...]) -> str:
    return value if isinstance(value, str) else " ".join(value)


def _check_value(placeholder: Placeholder, value: str | tuple[str, ...]) -> None:
    """Raise UsageError if a value cannot be passed safely in the place of this placeholder."""
    is_split_by_shell = placeholder.context in _UNQUOTED and not isinstance(value, str)
    needs_plain_words = bool(placeholder.evaluator) or is_split_by_shell
    words = (value,) if isinstance(value, str) else value
    for word in words:
        if "\0" in word:
            raise UsageError(f"invalid {{{placeholder.name}}}: contains a NUL character")
        if needs_plain_words and not _PLAIN_WORD.fullmatch(word):
            if placeholder.evaluator:
                reason = f"`{placeholder.evaluator}` could run it as code"
            else:
                reason = "a list needs plain words"
            raise UsageError(
                f"cannot use `{clean(word, 60)}` as {{{placeholder.name}}}: {reason}",
                hint="use only letters, digits and _@%+=:,./-",
            )
