"""Match typed text against words: ranked completions, search and "did you mean" hints."""

from __future__ import annotations

import difflib
import os
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain

MAX_COMPLETIONS = 40

# The ranks of a match, best first.
_EXACT = 0
_PREFIX = 1
_PREFIX_OF_PART = 2
_SUBSTRING = 3
_SUBSEQUENCE = 4

Word = tuple[str, str]
"""A word and its description."""


@dataclass(frozen=True, slots=True)
class Completion:
    """One way to complete a typed line.

    `text` is the whole line after accepting the completion. `word` and `help` are displayed.
    """

    text: str
    word: str
    help: str = ""
    final: bool = True
    """Whether the line is then complete."""


def fold_case(text: str) -> str:
    """Normalise case and Unicode form for comparison."""
    return text.lower() if text.isascii() else unicodedata.normalize("NFKC", text).casefold()


def search_words(typed: str) -> tuple[str, ...]:
    """Split a query for `has_words`."""
    return tuple(fold_case(typed).split())


def has_words(text: str, words: Iterable[str]) -> bool:
    """Whether the text contains every word."""
    text = fold_case(text)
    return all(word in text for word in words)


def rank(typed: str, word: str) -> int | None:
    """Return how well typed text matches a word, ignoring case: from 0 (best) to 4, or None if it does not match.

    For the word `mem.free`, the ranks are: 0 `mem.free`, 1 `mem` or no text, 2 `free`, 3 `ree`, and 4 `mfr`.
    """
    if not typed:
        return _PREFIX
    word = word.lower()
    typed = typed.lower()
    if word == typed:
        return _EXACT
    if word.startswith(typed):
        return _PREFIX

    position = word.find(typed)
    if position > 0:
        follows_separator = not word[position - 1].isalnum()
        return _PREFIX_OF_PART if follows_separator else _SUBSTRING
    if len(typed) < 2:  # a single letter that the word does not have
        return None

    # The typed letters may still occur in the word in the same order, with others between them.
    position = -1
    for letter in typed:
        position = word.find(letter, position + 1)
        if position < 0:
            return None
    return _SUBSEQUENCE


def suggest(word: str, known: Collection[str], otherwise: str = "") -> str:
    """The hint for an unknown word: the closest known one, else `otherwise`, else all of them."""
    close = difflib.get_close_matches(word, known, n=1)
    if close:
        return f"did you mean `{close[0]}`?"
    if otherwise:
        return otherwise
    return "use one of " + ", ".join(choice for choice in known if choice)


def best_matches(typed: str, words: Iterable[Word], limit: int = MAX_COMPLETIONS) -> list[Word]:
    """Return at most `limit` matching words, best first. Ties keep their order."""
    by_rank: tuple[list[Word], ...] = ([], [], [], [], [])  # one list for each rank, from _EXACT to _SUBSEQUENCE
    for word, description in words:
        word_rank = rank(typed, word)
        if word_rank is None:
            continue
        by_rank[word_rank].append((word, description))
        if word_rank <= _PREFIX and len(by_rank[_PREFIX]) >= limit:
            break  # there are enough good matches
    return list(chain(*by_rank))[:limit]


def add_prefix(completions: Sequence[Completion], before: str) -> list[Completion]:
    """Put the start of a line before completions that were made for its end."""
    return [replace(completion, text=before + completion.text) for completion in completions]


def find_common_prefix(texts: Sequence[str]) -> str:
    """Return the longest text with which all of them begin. It is empty if there are none."""
    length = 0
    for characters in zip(*texts, strict=False):
        if len(set(characters)) > 1:
            break
        length += 1
    return texts[0][:length] if texts else ""


def inline_suggestion(typed: str, completions: Sequence[Completion]) -> str:
    """The first completion that extends the typed text, shown dimmed after the cursor. Empty if there is none."""
    if not typed:
        return ""
    for completion in completions:
        if completion.text != typed and completion.text.startswith(typed):
            return completion.text
    return ""


def complete_path(typed: str) -> list[Completion]:
    """Return the local paths that start with the typed one. Directories end in `/`. Blocks on slow file systems."""
    parent, slash, start = typed.rpartition("/")
    folder = parent + slash
    try:
        names = _list_names(os.path.expanduser(folder or "."), start)
    except OSError, ValueError:
        return []
    return [Completion(folder + name, name, final=not name.endswith("/")) for name in sorted(names)]


def _list_names(folder: str, start: str) -> list[str]:
    """Return the printable names in a folder that begin with `start`. An empty `start` leaves out hidden files."""
    names = []
    with os.scandir(folder) as entries:
        for entry in entries:
            if not entry.name.startswith(start) or not entry.name.isprintable():
                continue
            if not start and entry.name.startswith("."):
                continue
            names.append(f"{entry.name}/" if entry.is_dir() else entry.name)
    return names
