"""The shell of a simulated node. It runs the simulated `programs`, and never a real one.

It knows quotes, `;`, `&&`, `||`, `|`, `>`, `>>`, `sudo`, and wildcards in the last part of a path. It has no variables.
"""

from __future__ import annotations

import posixpath
import re
import textwrap
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from typing import NamedTuple

from ..model import clean
from .custom import WORD, unquote
from .file_tree import get_tree, list_names, resolve_path
from .programs import PROGRAMS, Call, NotSimulatedError, ProgramError, Session
from .programs.files import write_text

EXIT_NOT_SIMULATED = 127
_EXIT_SYNTAX_ERROR = 2
_SUGGESTIONS = "try df -h, free -h, ps, or help for all"
_TOKEN = re.compile(rf"[ \t]*(2>&1|2>|&&|\|\||>>|[;|>&<\n]|{WORD})")
_CONNECTORS = (";", "\n", "&&", "||", "|")
_REDIRECTIONS = (">", ">>", "2>")
_SINGLE_QUOTED = re.compile(r"'[^']*'")
_NOWHERE = "/dev/null"


class ShellResult(NamedTuple):
    """How a command or a whole line has ended."""

    status: int = 0
    stdout: str = ""
    stderr: str = ""


@dataclass(slots=True)
class _Command:
    """One program of a line. Its words still have their quotes."""

    connector: str
    """The operator between the previous command and this one."""
    words: list[str] = field(default_factory=list)
    redirections: dict[str, str] = field(default_factory=dict)
    """The path after each of the `_REDIRECTIONS`."""
    merges_outputs: bool = False


def run_line(session: Session, line: str) -> ShellResult:
    """Run a line of commands. It ends at the first one that is not simulated, with a line that says so."""
    try:
        commands = _parse_line(line)
    except ValueError as error:
        return ShellResult(_EXIT_SYNTAX_ERROR, stderr=f"syntax error: {error}\n")
    except NotSimulatedError as error:
        return ShellResult(EXIT_NOT_SIMULATED, stderr=_explain_missing(str(error)))

    stdout = ""
    stderr = ""
    last = ShellResult()
    is_skipped = False
    for command in commands:
        is_piped = command.connector == "|"
        if not is_piped:
            skipping_connector = "&&" if last.status else "||"
            is_skipped = command.connector == skipping_connector
        if is_skipped:
            continue
        stdin = last.stdout if is_piped else ""
        if not is_piped:
            stdout += last.stdout
        try:
            last = _run_command(session, command, stdin)
        except NotSimulatedError as error:
            return ShellResult(EXIT_NOT_SIMULATED, stdout, stderr + _explain_missing(str(error)))
        stderr += last.stderr
    return ShellResult(last.status, stdout + last.stdout, stderr)


def _explain_missing(what: str) -> str:
    return f"the demo does not simulate `{clean(what, 60)}`; {_SUGGESTIONS}\n"


def _parse_line(line: str) -> list[_Command]:
    """Split a line into its commands. Raises ValueError, or NotSimulatedError for syntax that this shell lacks."""
    tokens = iter(_split_tokens(line))
    commands = [_Command(";")]
    for token in tokens:
        command = commands[-1]
        if token in _CONNECTORS:
            commands.append(_Command(token))
        elif token == "2>&1":  # noqa: S105 - it is no password
            command.merges_outputs = True
        elif token in _REDIRECTIONS:
            path = next(tokens, "")
            if not re.fullmatch(WORD, path):
                raise ValueError(f"{token} needs a file")
            command.redirections[token] = unquote(path)
        elif token in ("&", "<") or re.search("[$`]", _SINGLE_QUOTED.sub("", token)):
            raise NotSimulatedError(token)
        else:
            command.words.append(token)
    return [command for command in commands if command.words or command.redirections]


def _split_tokens(line: str) -> list[str]:
    """Return the words and operators of a line. Raises ValueError."""
    line = line.strip()
    tokens = []
    position = 0
    while position < len(line):
        match = _TOKEN.match(line, position)
        if match is None:
            raise ValueError("a quote is not closed")
        tokens.append(match[1])
        position = match.end()
    return tokens


def _run_command(session: Session, command: _Command, stdin: str) -> ShellResult:
    """Run one program with its redirections. Raises NotSimulatedError, whose text is what the user has asked for."""
    words = [expanded for word in command.words for expanded in _expand_word(session, word)]
    if words[:1] == ["sudo"]:
        session = replace(session, user="root")
        words = words[1:]
    name, *arguments = words or [":"]
    call = Call(session, name, arguments, stdin)
    status, stdout, stderr = _run_program(call)

    if command.merges_outputs:
        stdout += stderr
        stderr = ""
    for operator, path in command.redirections.items():
        if operator == "2>":
            text = stderr
            stderr = ""
        else:
            text = stdout
            stdout = ""
        try:
            if path != _NOWHERE:
                write_text(call, path, text, append=operator == ">>")
        except ProgramError as error:
            return ShellResult(error.status, stderr=f"{error.message}\n")
    return ShellResult(status, stdout, stderr)


def _run_program(call: Call) -> ShellResult:
    """Run a program. Raises NotSimulatedError like `_run_command`."""
    if call.name == "help":
        return ShellResult(stdout=_list_programs())
    program = PROGRAMS.get(call.name)
    if program is None:
        raise NotSimulatedError(call.name)
    try:
        return ShellResult(stdout=program(call))
    except NotSimulatedError:
        raise NotSimulatedError(" ".join([call.name, *call.arguments])) from None
    except ProgramError as error:
        stderr = f"{error.message}\n" if error.message else ""
        return ShellResult(error.status, error.output, stderr)


def _list_programs() -> str:
    names = " ".join(sorted(PROGRAMS.keys() - {":"}))
    return f"This node is simulated. It knows these commands, also after sudo:\n{textwrap.fill(names, 72)}\n"


def _expand_word(session: Session, word: str) -> list[str]:
    """Return the paths that a word with wildcards matches, or else the word without its quotes."""
    text = unquote(word)
    directory, pattern = posixpath.split(text)
    has_quotes = text != word
    if has_quotes or not re.search(r"[*?]", pattern):
        return [text]
    names = list_names(get_tree(session.machine), resolve_path(directory, session.directory))
    visible = [name for name in names if pattern.startswith(".") or not name.startswith(".")]
    matches = [posixpath.join(directory, name) for name in visible if fnmatchcase(name, pattern)]
    return matches or [text]
