"""The command-line parser accepts every `gridtui` command in the manual. Nothing is run."""

import re
import shlex
from pathlib import Path

import click
import pytest

from gridtui.cli.main import COMMANDS, cli
from gridtui.errors import GridtuiError

ROOT = Path(__file__).parents[2]
PAGES = sorted(
    page
    for pattern in ("README.md", "docs/**/*.md", "examples/**/*.md", "playbooks/README.md")
    for page in ROOT.glob(pattern)
)
FENCED = re.compile(r"(?ms)^ *```(\w*)\n(.*?)^ *```")
WORD = r"""(?!#|\d[<>])(?:'[^']*'|"[^"]*"|[^\s|&;()<>'"`])+"""
COMMAND = re.compile(rf"(?m)(?:^ *|[$|&;:*] |[(`]|=\S* |/bin/)gridtui((?: +{WORD})+)")
PLACEHOLDER = re.compile(r"\b[A-Z]+\b|[$…]|\.\.\.")
NO_ARGUMENTS = (click.MissingParameter, click.exceptions.NoArgsIsHelpError)
OWN_NAMES = COMMANDS.keys() - {"du", "ping", "reboot", "sleep", "ssh"}
"""Commands that are no system programs too, so that prose can name them without `gridtui`."""


def find_commands(page: str) -> list[tuple[str, tuple[type[Exception], ...]]]:
    """Return the arguments of each command, and the errors that are excused because prose only mentions it."""
    prose = FENCED.sub("", page)
    blocks = re.findall(r"(?m)^(?: {4}.*\n)+", prose)
    for language, code in FENCED.findall(page):
        if language != "python":
            blocks.append(re.sub(r"(?m)^gridtui .*", "", code) if language == "console" else code)  # no prompt: output
    spans = [" ".join(span.replace("\\|", "|").split()) for span in re.findall(r"`([^`]+)`", prose)]
    short = [f"gridtui {span}" for span in spans if span.partition(" ")[0] in OWN_NAMES and "{" not in span]
    return [
        (arguments.strip(), excused)
        for texts, excused in ((blocks, ()), (spans, NO_ARGUMENTS), (short, (*NO_ARGUMENTS, click.BadOptionUsage)))
        for text in texts
        for arguments in COMMAND.findall(text.replace("\\\n", " "))
    ]


def find_errors(page: str) -> list[str]:
    errors = []
    for arguments, excused in find_commands(page):
        words = shlex.split(re.sub(r"^COMMAND\b|(^| )(…|\.\.\.)$", "", arguments))
        try:
            cli.main(words, prog_name="gridtui", standalone_mode=False)
        except (click.ClickException, GridtuiError) as error:
            if not isinstance(error, excused):
                errors.append(f"gridtui {arguments}: {error}")
    return errors


@pytest.fixture(autouse=True)
def only_parse(monkeypatch, tmp_path):
    """Skip the bodies of commands, and let a placeholder stand for a value of any type.

    Groups still parse their subcommands.
    """
    process_value = click.Parameter.process_value

    def accept_placeholder(parameter, ctx, value):
        try:
            return process_value(parameter, ctx, value)
        except click.BadParameter, GridtuiError:
            texts = value if isinstance(value, list | tuple) else [value]
            if not any(isinstance(text, str) and PLACEHOLDER.search(text) for text in texts):
                raise
            return value

    monkeypatch.setattr(click.Parameter, "process_value", accept_placeholder)
    monkeypatch.setattr(click.Command, "invoke", lambda command, ctx: 0)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_command_is_valid(page):
    assert find_errors(page.read_text()) == []


@pytest.mark.parametrize(
    "page",
    [
        "`gridtui chekc`",
        "`gridtui --bogus check`",
        "`gridtui check --warn`",
        "`gridtui check --format xml`",
        "`gridtui job bogus`",
        "`gridtui job logs --bogus`",
        "`gridtui history about --bogus`",
        "`gridtui playbook run NAME --batch`",
        "`gridtui run --bogus -- make`",
        "`gridtui silence SEL --for TIME --bogus`",
        "`gridtui doctor NODE`",
        "`check --bogus`",
        "```sh\ngridtui job explain\n```",
        "```sh\nls | gridtui job submit \\\n  --bogus\n```",
        "```sh\nid=$(gridtui job submit --bogus)\n```",
        "```sh\nA=1 gridtui check --bogus\n```",
        "```console\n$ gridtui check -w 'a & b' --bogus # why\n```",
        "```console\n$ gridtui doctor\n   fix: gridtui playbook bogus\n```",
        "1. Run:\n\n   ```\n   gridtui bogus\n   ```",
        "Run:\n\n    gridtui bogus\n",
    ],
)
def test_a_wrong_command_is_found(page):
    assert len(find_errors(page)) == 1


def test_placeholders_and_mentions_are_accepted():
    page = (
        "`gridtui push`, `gridtui playbook`, `gridtui job …`, `gridtui COMMAND --help`,"
        " `gridtui silence SEL --for TIME`\n"
        "```sh\ngridtui exec -w NODE --fanout N --become-password-fd 3 3<FILE -- ls --any | sort --any\n```"
    )
    assert (len(find_commands(page)), find_errors(page)) == (6, [])
