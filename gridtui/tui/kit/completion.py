"""Match typed text against words: ranked completions, search and "did you mean" hints."""

from __future__ import annotations

import difflib
import os
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

MAX_COMPLETIONS = 40

Word = tuple[str, str]
"""A word and its description."""


@dataclass(frozen=True, slots=True)
class Completion:
    """`text` is the whole line after accepting the completion. `word` and `help` are displayed."""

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
    """Rank a match, ignoring case: 0 exact, 1 prefix, 2 prefix of a part (`mem.free`), 3 substring, 4 subsequence, None no match."""
    if not typed:
        return 1
    lower = word.lower()
    want = typed.lower()
    if lower == want:
        return 0
    if lower.startswith(want):
        return 1
    at = lower.find(want)
    if at > 0:
        return 3 if lower[at - 1].isalnum() else 2
    if len(want) < 2:
        return None
    for letter in want:
        at = lower.find(letter, at + 1)
        if at < 0:
            return None
    return 4


def suggest(word: str, known: Collection[str], otherwise: str = "") -> str:
    """The hint for an unknown word: the closest known one, else `otherwise`, else all of them."""
    close = difflib.get_close_matches(word, known, 1)
    if close:
        return f"did you mean `{close[0]}`?"
    return otherwise or "use one of " + ", ".join(filter(None, known))


def best_matches(typed: str, words: Iterable[Word], limit: int = MAX_COMPLETIONS) -> list[Word]:
    """The matching words, best first. Ties keep their order."""
    ranks: tuple[list[Word], ...] = ([], [], [], [], [])
    for word in words:
        word_rank = rank(typed, word[0])
        if word_rank is not None:
            ranks[word_rank].append(word)
            if word_rank <= 1 and len(ranks[1]) >= limit:
                break
    return [word for same in ranks for word in same][:limit]


def add_prefix(completions: Sequence[Completion], before: str) -> list[Completion]:
    return [replace(completion, text=before + completion.text) for completion in completions]


def inline_suggestion(typed: str, completions: Sequence[Completion]) -> str:
    """The first completion that extends the typed text, shown dimmed after the cursor. Empty if there is none."""
    if not typed:
        return ""
    return next(
        (
            completion.text
            for completion in completions
            if completion.text != typed and completion.text.startswith(typed)
        ),
        "",
    )


def complete_path(typed: str) -> list[Completion]:
    """The local paths that start with the typed one. Directories end in `/`. Blocks on slow file systems."""
    head = typed[: typed.rfind("/") + 1]
    start = typed[len(head) :]
    try:
        with os.scandir(os.path.expanduser(head or ".")) as entries:
            names = [
                entry.name + "/" * entry.is_dir()
                for entry in entries
                if entry.name.startswith(start) and (start or entry.name[0] != ".") and entry.name.isprintable()
            ]
    except (OSError, ValueError):
        return []
    return [Completion(head + name, name, final=not name.endswith("/")) for name in sorted(names)]
