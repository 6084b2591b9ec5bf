"""Find nodes by search words, and distinguish search words from selections."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import takewhile

from ...model import Node, State, Status
from ..kit.completion import fold_case, search_words
from ..kit.slices import Work, batches
from ..kit.states import STATE_LABELS, StateKind, display_state
from ..kit.text import Span
from .columns import format_kernel, format_system
from .usage import Usage

_OPERATOR = re.compile(r"[*?\[(),&!^=<>~]|(?<!\S)@")
"""The operators of the selection language. `@` counts only at the start of a word: `root@web1` is text."""
_LABEL = re.compile(r"""(?<!\S)([a-z][a-z0-9_.-]*)=(?=[^\s"'=]|\Z)""", re.ASCII | re.IGNORECASE)
"""The start of `site=oslo`. A quoted value makes it a selection."""
_TITLES = {
    **dict.fromkeys(("who", "user", "users"), ("users",)),
    **dict.fromkeys(("os", "system", "kernel"), ("system", "kernel")),
}
_USAGE_WORDS = ("free", "busy")
_MIN_WORD = 3
"""Shorter words do not match the start of a user or a version: `12` is meant for `web12`."""
_MAX_PHRASE_WORDS = 6
"""The longest label value, in words, that is matched as a phrase."""


class NodeSearch:
    """Searches the name, address, groups, labels, state reason, users, system and kernel of each node."""

    def __init__(
        self,
        nodes: Mapping[str, Node],
        status: Callable[[str], Status],
        usage: Callable[[Status], Usage] = lambda status: Usage(),
    ) -> None:
        self.nodes = nodes
        self._status = status
        self._usage = usage
        self.columns: Sequence[str] = ()
        """The columns that show why the last search matched."""
        self.names_column = False
        """Whether it had a word such as `who`, which only the table can answer."""

    def is_selection(self, text: str) -> bool:
        """Whether the text contains a selection operator other than the `=` after a label name."""
        words = _LABEL.sub(lambda label: "" if label[1].lower() in self._labels else label[0], text)
        return _OPERATOR.search(words) is not None

    def find(self, words: str) -> Work[list[str]]:
        """The nodes that match every word, in inventory order."""
        phrases = self._phrases(search_words(words))
        texts = self._texts
        names = []
        # The name of a column shows it for all nodes, unless the inventory uses that word.
        titles = [
            word for word in phrases if word in _TITLES and not any(f"\n{word}" in text for text in texts.values())
        ]
        columns = {column for word in titles for column in _TITLES[word]}
        columns |= {
            "users" for word in phrases if word in _USAGE_WORDS
        }  # also without a match, so that nodes are asked
        phrases = [phrase for phrase in phrases if phrase not in titles]
        for batch in batches(list(self.nodes)):
            for name in batch:
                text = texts[name]
                missing = [phrase for phrase in phrases if phrase not in text]
                status = self._status(name) if missing else None
                matches = list(takewhile(bool, (self._match(status, word) for word in missing))) if status else []
                if len(matches) == len(missing):
                    names.append(name)
                    columns.update(matches)
            yield
        self.columns = tuple(sorted(columns - {"why"}))
        self.names_column = bool(titles)
        return names

    def _match(self, status: Status, word: str) -> str:
        """Return the column in which a word matches, or ''."""
        if word in _USAGE_WORDS:  # a reason such as `2 GB free` means the opposite
            return "users" * (self._usage(status).word == word)
        if word in fold_case(state_text(status)):
            return "why"
        if len(word) < _MIN_WORD:
            return "users" * (word in self._usage(status).users)
        if any(fold_case(user).startswith(word) for user in self._usage(status).users):
            return "users"
        if status.facts and f" {word}" in fold_case(f" {format_system(status)} {status.facts.os}"):
            return "system"
        return "kernel" * fold_case(format_kernel(status)).startswith(word)

    def first(self, text: str, names: Sequence[str]) -> str | None:
        """The best of the matches: the node with exactly this name or address, otherwise the first."""
        wanted = fold_case(text.strip())
        for name in names:
            if wanted in (fold_case(name), fold_case(self.nodes[name].address)):
                return name
        return names[0] if names else None

    # ---- index ----

    @cached_property
    def _texts(self) -> Mapping[str, str]:
        """The static text of each node, one field per line so that no match spans two fields."""
        pairs = {pair: "\n".join(fields) for pair, fields in self._pairs.items()}
        texts: dict[str, str] = {}
        for name, node in self.nodes.items():
            own = fold_case("\n".join((name, node.address, *node.groups)))
            texts[name] = "\n".join(["", own, *[pairs[pair] for pair in node.labels.items()], ""])
        return texts

    @cached_property
    def _pairs(self) -> Mapping[Span, Sequence[str]]:
        """The search texts of each label and value: `rack=a`, `rack a` and `a`."""
        every = {pair for node in self.nodes.values() for pair in node.labels.items()}
        return {
            (label, value): [" ".join(search_words(text)) for text in (f"{label}={value}", f"{label} {value}", value)]
            for label, value in every
        }

    @cached_property
    def _labels(self) -> frozenset[str]:
        return frozenset(label.lower() for label, _ in self._pairs)

    @cached_property
    def _values(self) -> frozenset[str]:
        return frozenset(text for fields in self._pairs.values() for text in fields)

    def _phrases(self, words: Sequence[str]) -> list[str]:
        """Join words that form a label, such as `rack a`. On its own, `a` would match every `rack`."""
        phrases: list[str] = []
        at = 0
        while at < len(words):
            ends = range(min(len(words), at + _MAX_PHRASE_WORDS), at, -1)
            end = next((end for end in ends if " ".join(words[at:end]) in self._values), at + 1)
            phrase = " ".join(words[at:end])
            # A complete label matches exactly, as in selections: `rack=1` is not `rack=10`. An incomplete one matches as a substring.
            phrases.append(f"\n{phrase}\n" if "=" in phrase and phrase in self._values else phrase)
            at = end
        return phrases


def state_text(status: Status) -> str:
    """The searchable text of a node's state and reasons."""
    reasons = status.verdict.reasons
    reboot = "needs a reboot" if status.reach.up and status.sample and status.sample.metrics.get("reboot") else ""
    if not reasons and status.verdict.state is State.OK and status.reach.up and not status.verdict.maintenance:
        return reboot  # fast path for most nodes
    state = display_state(status)
    why = () if state.kind is StateKind.UP else (state.label, STATE_LABELS[state.kind], status.reach.error)
    return "\n".join([*why, reboot, *(reason.text for reason in reasons)])
