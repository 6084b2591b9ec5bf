"""Notice a command whose quotes are lost on the way to the node.

gridtui joins the words of a command with spaces, as ssh does. So `sh -c 'make all'` arrives as `sh -c make all`, which
runs only `make`, and may well succeed. A *script* is here the argument of such an option.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

_INTERPRETERS = (
    (re.compile(r"(ba|da|z|k|fi|t?c)?sh|python[0-9.]*|su"), re.compile(r"-[A-Za-z]*c")),
    (re.compile(r"perl|ruby|node|julia|Rscript"), re.compile(r"-[A-Za-z]*e")),
)
"""Programs, and their options before a script, such as `-lc`. A plain `-c` counts for every program."""
_MAX_SHOWN = 200
"""The length of the longest command that a warning repeats."""


def explain_split_script(words: Sequence[str]) -> str:
    """Return a warning with the corrected command if the node would split a script into words, or else ""."""
    after_options = [index for index in range(1, len(words)) if words[index - 1].startswith("-")]
    scripts = [index for index in after_options if _is_split(words[index]) and _takes_script(words[:index])]
    if not scripts:
        return ""

    option = words[scripts[0] - 1]
    corrected = " ".join(shlex.quote(word) if index in scripts else word for index, word in enumerate(words))
    if len(corrected) > _MAX_SHOWN or not corrected.isprintable():
        corrected = f"PROGRAM {option} '...'"
    return f"the node splits the argument of {option} at its spaces; to keep it whole, write -- {_quote(corrected)}"


def _takes_script(words: Sequence[str]) -> bool:
    """Whether the last of these words is an option that a script follows."""
    *earlier, option = words
    if option in ("-c", "--command"):
        return True
    programs = [word.rpartition("/")[2] for word in earlier]
    return any(options.fullmatch(option) and any(map(names.fullmatch, programs)) for names, options in _INTERPRETERS)


def _is_split(word: str) -> bool:
    """Whether a shell makes several words of this one, although the user has not quoted it for that shell."""
    if word.startswith(("'", '"', "$'")):
        return False
    try:
        return len(shlex.split(word)) > 1
    except ValueError:  # it has an unmatched quote
        return len(word.split()) > 1


def _quote(command: str) -> str:
    """Quote a command for the user's shell, with double quotes if possible, because it contains single ones."""
    if "!" in command:  # an interactive bash expands it between double quotes
        return shlex.quote(command)
    escaped = re.sub(r"""([$`"\\])""", r"\\\1", command)
    return f'"{escaped}"'
