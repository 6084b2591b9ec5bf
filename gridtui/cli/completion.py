"""Shell completion.

The scripts in completions/ pass the line to `gridtui generate SHELL --complete`, so they stay valid after an upgrade.

We do not use click's own completion. It imports every command to list them, runs the callbacks of options, and cannot
complete after a comma in bash.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

import click

from .._base.scripts import read_script
from ..errors import GridtuiError
from .main import COMMANDS

FILES = "/"
"""The answer that asks the shell to complete file names."""
_SCRIPT_FOLDER = Path(__file__).with_name("completions")
SCRIPTS = {shell: read_script(_SCRIPT_FOLDER / f"gridtui.{shell}") for shell in ("bash", "zsh", "fish")}
"""The script that makes each shell complete gridtui's command lines."""
_PLAIN = re.compile(r"[\w.@-]+")
"""Names that need no quoting in any shell. Others are not offered."""
_DEFAULT_COMMANDS = {"audit": "list", "history": "show"}
"""The groups that can be used without a subcommand, and the subcommand that then runs."""
_PATH_METAVAR = "FILE|DIR|PATH|SRC|SCRIPT"
"""Matches the placeholders in the help that stand for paths."""
_SELECTION_OPERATOR = r"[\s,&!^(]"
"""What may precede a name within a selection such as `@web & !web3`."""


@dataclass(slots=True)
class _Position:
    """What the finished words of a line say about the next word."""

    command: click.Command
    option: click.Parameter | None = None
    """The option that waits for its value."""
    arguments: int = 0
    """How many arguments the command already has."""
    options_ended: bool = False
    """Whether `--` has occurred."""
    sources: list[Path] = field(default_factory=list)
    """The inventories that `-i` has named."""

    def list_options(self) -> dict[str, click.Option]:
        """Return the command's visible options, by each of their names."""
        options = {}
        for parameter in self.command.params:
            if isinstance(parameter, click.Option) and not parameter.hidden:
                for name in parameter.opts + parameter.secondary_opts:
                    options[name] = parameter
        return options

    def enter_default(self, word: str) -> None:
        """Move on to a group's default command if `word` is an option, because the option belongs to that command."""
        default_command = _DEFAULT_COMMANDS.get(self.command.name or "")
        if default_command and word.startswith("-"):
            self.advance(default_command)

    def advance(self, word: str) -> None:
        """Take in one finished word of the line."""
        self.enter_default(word)
        if self.option:  # the word is its value
            if self.option.name == "inventory":  # `-i`; the names of nodes are read from there
                self.sources.append(Path(word))
            self.option = None
        elif word == "--":
            self.options_ended = True
        elif word.startswith("-") and not self.options_ended:
            self._take_option(word)
        elif isinstance(self.command, click.Group):
            subcommand = self.command.get_command(click.Context(self.command), word)
            self.command = subcommand or click.Command(word)  # an unknown command has nothing to complete
        else:
            self.arguments += 1

    def _take_option(self, word: str) -> None:
        """Take in an option such as `-w`, `--where` or `--where=web1`."""
        name = word
        value = None
        if word.startswith("--") and "=" in word:
            name, value = word.split("=", 1)

        option = self.list_options().get(name)
        if option is None or option.is_flag or option.count:
            return  # it takes no value
        self.option = option
        if value is not None:
            self.advance(value)

    def find_argument(self) -> click.Parameter | None:
        """Return the argument that the next word belongs to, or None if the command takes no more."""
        arguments = [parameter for parameter in self.command.params if isinstance(parameter, click.Argument)]
        for index, argument in enumerate(arguments):
            takes_all_words = argument.nargs < 0
            if index == self.arguments or takes_all_words:
                return argument
        return None


def complete(root: click.Command, shell: str, line: str, word: str | None = None) -> list[str]:
    """Return the completions of the last word of `line`, in the shell's format, or `[FILES]`.

    bash may replace only the end of the last word, such as the part after `=`. It passes that part as `word`.
    """
    *finished_words, last_word = _split(line)
    position = _Position(root)
    for finished_word in finished_words[1:]:  # without the program
        position.advance(finished_word)
    position.enter_default(last_word)

    # `typed` is the end of the last word that a name must begin with.
    typed = last_word
    if not position.option and not position.options_ended and re.match(r"--[\w-]+=", last_word):
        # In `--where=we`, the option is finished, and only its value is completed.
        option_name, typed = last_word.split("=", 1)
        position.advance(option_name)

    # The word is the name of an option or a command, or else the value of an option or an argument.
    # `candidates` maps each possible name or value to its description.
    awaits_value = position.option is not None
    offers_options = not position.options_ended or isinstance(position.command, click.Group)
    if not awaits_value and offers_options and typed.startswith("-"):
        candidates = _list_options(position)
    elif not awaits_value and isinstance(position.command, click.Group):
        candidates = _list_commands(position.command, root)
    else:
        parameter = position.option or position.find_argument()
        if parameter is None:
            return []
        choices = getattr(parameter.type, "choices", ())
        if choices:
            candidates = dict.fromkeys(map(str, choices), "")
        elif _takes_nodes(parameter):
            typed = re.split(_SELECTION_OPERATOR, typed)[-1]  # of `db1,we`, only `we` is completed
            candidates = dict.fromkeys(_list_names(position.sources), "")
        else:
            return [FILES] if _takes_path(parameter) else []

    prefix = last_word.removesuffix(typed)  # the part of the word that stays, such as `--where=db1,`
    completions = {
        prefix + name: text for name, text in candidates.items() if name.startswith(typed) and _PLAIN.fullmatch(name)
    }
    return _format_completions(completions, shell, last_word, word)


def _takes_nodes(parameter: click.Parameter) -> bool:
    return parameter.name == "selection" or parameter.metavar in ("SEL", "NODE")


def _takes_path(parameter: click.Parameter) -> bool:
    return isinstance(parameter.type, click.Path) or bool(re.search(_PATH_METAVAR, parameter.metavar or ""))


def _format_completions(completions: dict[str, str], shell: str, last_word: str, bash_word: str | None) -> list[str]:
    """Return the lines that a shell expects. `completions` maps each whole word to its description, which may be "".

    bash shows no descriptions, and replaces only `bash_word`, the end of the last word.
    """
    if shell == "bash":
        replaced = last_word if bash_word is None else bash_word
        if not last_word.endswith(replaced):
            return []
        kept_length = len(last_word) - len(replaced)
        return [word[kept_length:] for word in completions]

    separator = ":" if shell == "zsh" else "\t"
    lines = []
    for word, description in completions.items():
        if shell == "zsh":  # a colon in the word must not look like the separator
            word = word.replace("\\", "\\\\").replace(":", "\\:")
        lines.append(f"{word}{separator}{description}" if description else word)
    return lines


def _split(line: str) -> list[str]:
    """Split a line whose last word may be empty or have an open quote."""
    # Try each way to close the line. The added `_` makes sure that there is a last word, and is removed again.
    for quote in ("", "'", '"'):
        try:
            *before, last = shlex.split(f"{line}_{quote}")
        except ValueError:
            continue
        return [*before, last[:-1]]
    return [""]


def _list_options(position: _Position) -> dict[str, str]:
    """Return the names of the command's options, each with its description."""
    descriptions = {name: option.help or "" for name, option in position.list_options().items()}
    descriptions["--help"] = "Show help."
    return descriptions


def _list_commands(group: click.Group, root: click.Command) -> dict[str, str]:
    """Return the names of a group's commands, each with its summary.

    For the `root` group they come from a table, so that no command has to be imported.
    """
    if group is root:
        return COMMANDS
    context = click.Context(group)
    summaries = {}
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if command and not command.hidden:
            summaries[name] = command.get_short_help_str(limit=100)
    return summaries


def _list_names(sources: list[Path]) -> list[str]:
    """Return the names of the nodes and `@groups` in the inventory's files; none if they cannot be read.

    Inventory scripts and vault programs are not run, because they could be slow or ask a question.
    """
    from ..inventory.documents import Locator
    from ..inventory.reload import reject_pipes
    from ..inventory.sources import find, read_sources

    try:
        paths = find(sources)  # without `sources`, the default inventory
        locator = Locator()  # finds the line numbers for errors
        reject_pipes(paths)  # reading a pipe would use up its content
        tree = read_sources(paths, fail=locator.raise_error, locator=locator)
    except GridtuiError, OSError:
        return []
    if not tree:  # only Ansible could read this inventory
        return []
    groups = [f"@{group}" for group in tree.groups]
    return [*tree.hosts, *groups]
