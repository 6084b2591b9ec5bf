"""Shell completion. A script passes the line to `gridtui generate SHELL --complete`, so it stays valid after an upgrade.

click's own completion imports every command to list them, runs the callbacks of options, and cannot complete after a comma in bash.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

import click

from ..errors import GridtuiError
from .main import COMMANDS

FILES = "/"
"""The answer that asks the shell to complete file names."""
SCRIPTS = {
    "bash": r"""# bash completion for gridtui
_gridtui() {
    mapfile -t COMPREPLY < <(command gridtui generate bash --complete "${COMP_LINE:0:COMP_POINT}" --word "$2" </dev/null 2>/dev/null)
    if [[ ${COMPREPLY[0]-} == / ]]; then
        COMPREPLY=()
        compopt -o default
    fi
}
complete -F _gridtui gridtui
""",
    "zsh": r"""#compdef gridtui
_gridtui() {
    local -a found
    found=(${(f)"$(command gridtui generate zsh --complete "${(j: :)words[1,CURRENT]}" </dev/null 2>/dev/null)"})
    if [[ ${found[1]-} == / ]]; then
        compset -P '--[^=]#='
        _files
    else
        _describe gridtui found
    fi
}
if [[ ${zsh_eval_context[-1]} == loadautofunc ]]; then
    _gridtui "$@"
else
    compdef _gridtui gridtui
fi
""",
    "fish": r"""# fish completion for gridtui
function __gridtui_complete
    set -l line (commandline -cp | string collect)
    set -l found (command gridtui generate fish --complete "$line" </dev/null 2>/dev/null)
    if test "$found[1]" = /
        set -l option (commandline -ct | string match -r -- '^--[^=]*=')
        string join -- \n "$option"(__fish_complete_path (commandline -ct | string replace -r -- '^--[^=]*=' ''))
    else
        string join -- \n $found
    end
end
complete -c gridtui -f -a '(__gridtui_complete)'
""",
}
_PLAIN = re.compile(r"[\w.@-]+")
"""Names that need no quoting in any shell. Others are not offered."""
_DEFAULT_COMMANDS = {"audit": "list", "history": "show"}


@dataclass(slots=True)
class _Position:
    """What the finished words of a line say about the next word."""

    command: click.Command
    option: click.Parameter | None = None
    """The option that waits for its value."""
    arguments: int = 0
    options_ended: bool = False
    sources: list[Path] = field(default_factory=list)

    def list_options(self) -> dict[str, click.Option]:
        options = [option for option in self.command.params if isinstance(option, click.Option) and not option.hidden]
        return {name: option for option in options for name in option.opts + option.secondary_opts}

    def enter_default(self, word: str) -> None:
        """An option after a group belongs to its default command."""
        if word.startswith("-") and (name := _DEFAULT_COMMANDS.get(self.command.name or "")):
            self.advance(name)

    def advance(self, word: str) -> None:
        self.enter_default(word)
        if self.option:
            if self.option.name == "inventory":
                self.sources.append(Path(word))
            self.option = None
        elif word == "--":
            self.options_ended = True
        elif word.startswith("-") and not self.options_ended:
            name, value = word.split("=", 1) if word.startswith("--") and "=" in word else (word, None)
            option = self.list_options().get(name)
            if option and not (option.is_flag or option.count):
                self.option = option
                if value is not None:
                    self.advance(value)
        elif isinstance(self.command, click.Group):
            self.command = self.command.get_command(click.Context(self.command), word) or click.Command(word)
        else:
            self.arguments += 1

    def find_argument(self) -> click.Parameter | None:
        arguments = [parameter for parameter in self.command.params if isinstance(parameter, click.Argument)]
        return next(
            (argument for at, argument in enumerate(arguments) if at == self.arguments or argument.nargs < 0), None
        )


def complete(root: click.Command, shell: str, line: str, word: str | None = None) -> list[str]:
    """Return the completions of the last word of `line`, in the shell's format. bash replaces only its end, `word`."""
    *before, last = _split(line)
    position = _Position(root)
    for item in before[1:]:
        position.advance(item)
    position.enter_default(last)
    typed = last
    if not position.option and not position.options_ended and re.match(r"--[\w-]+=", last):
        name, typed = last.split("=", 1)
        position.advance(name)
    if position.option:
        parameter: click.Parameter | None = position.option
    elif isinstance(position.command, click.Group) or (typed.startswith("-") and not position.options_ended):
        parameter = None
    elif not (parameter := position.find_argument()):
        return []

    if not parameter:
        candidates = _list_options(position) if typed.startswith("-") else _list_commands(position.command, root)
    elif choices := getattr(parameter.type, "choices", ()):
        candidates = dict.fromkeys(map(str, choices), "")
    elif parameter.name == "selection" or parameter.metavar in ("SEL", "NODE"):
        typed = re.split(r"[\s,&!^(]", typed)[-1]
        candidates = dict.fromkeys(_list_names(position.sources), "")
    elif isinstance(parameter.type, click.Path) or re.search("FILE|DIR|PATH|SRC|SCRIPT", parameter.metavar or ""):
        return [FILES]
    else:
        return []

    start = last.removesuffix(typed)
    candidates = {
        start + name: text for name, text in candidates.items() if name.startswith(typed) and _PLAIN.fullmatch(name)
    }
    if shell == "bash":
        word = last if word is None else word
        return [name[len(last) - len(word) :] for name in candidates if last.endswith(word)]
    if shell == "zsh":
        return [re.sub(r"[:\\]", r"\\\g<0>", name) + (text and f":{text}") for name, text in candidates.items()]
    return [name + (text and f"\t{text}") for name, text in candidates.items()]


def _split(line: str) -> list[str]:
    """Split a line whose last word may be empty or have an open quote."""
    for quote in ("", "'", '"'):
        try:
            *before, last = shlex.split(f"{line}_{quote}")
        except ValueError:
            continue
        return [*before, last[:-1]]
    return [""]


def _list_options(position: _Position) -> dict[str, str]:
    return {name: option.help or "" for name, option in position.list_options().items()} | {"--help": "Show help."}


def _list_commands(group: click.Command, root: click.Command) -> dict[str, str]:
    if group is root or not isinstance(group, click.Group):
        return COMMANDS
    context = click.Context(group)
    commands = {name: group.get_command(context, name) for name in group.list_commands(context)}
    return {
        name: command.get_short_help_str(100) for name, command in commands.items() if command and not command.hidden
    }


def _list_names(sources: list[Path]) -> list[str]:
    """Return the nodes and groups of a static inventory. Inventory scripts and vault programs could be slow or prompt."""
    from ..inventory.documents import Locator
    from ..inventory.reload import reject_pipes
    from ..inventory.sources import find, read_sources

    try:
        paths = find(sources)
        locator = Locator()
        reject_pipes(paths)
        tree = read_sources(paths, locator.raise_error, locator)
    except (GridtuiError, OSError):
        return []
    return [*tree.hosts, *(f"@{group}" for group in tree.groups)] if tree else []
