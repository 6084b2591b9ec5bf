"""Find nodes by search words, and distinguish search words from selections.

The fleet's filter accepts both. Search words, such as `oslo free`, are plain text that a node must contain. A
selection, such as `@web & load>4`, is an expression with operators, and is evaluated elsewhere. Labels are the
`name=value` pairs that the inventory gives to a node.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import chain

from ...model import Node, State, Status
from ..kit.completion import fold_case, search_words
from ..kit.slices import Work, batches
from ..kit.states import STATE_LABELS, StateKind, display_state
from .columns import format_kernel, format_system
from .reasons import describe_scheduled_reboot
from .usage import Usage

_OPERATOR = re.compile(r"[*?\[(),&!^=<>~]|(?<!\S)@")
"""The operators of the selection language. `@` counts only at the start of a word: `root@web1` is text."""
_LABEL = re.compile(r"""(?<!\S)([a-z][a-z0-9_.-]*)=(?=[^\s"'=]|\Z)""", re.ASCII | re.IGNORECASE)
"""The start of `site=oslo`. A quoted value makes it a selection."""
_COLUMN_WORDS = {
    "who": ("users",),
    "user": ("users",),
    "users": ("users",),
    "os": ("system", "kernel"),
    "system": ("system", "kernel"),
    "kernel": ("system", "kernel"),
}
"""Search words that show columns of the table, instead of narrowing down the nodes."""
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
        """`status` returns a node's status by its name, and `usage` who works on the node with that status."""
        self.nodes = nodes
        self._status = status
        self._usage = usage

        # `find` sets these two.
        self.columns: Sequence[str] = ()
        """The columns that show why the last search matched."""
        self.names_column = False
        """Whether the last search has asked for a column of the table, with a word such as `who`."""

    def is_selection(self, text: str) -> bool:
        """Whether the text is a selection, and not search words.

        It is one if it contains an operator. The `=` after the name of an existing label does not count: `site=oslo` is
        a search word, whereas `state=down` is a selection.
        """

        def drop_known_label(match: re.Match[str]) -> str:
            name = match.group(1)
            return "" if name.lower() in self._label_names else match.group()

        without_labels = _LABEL.sub(drop_known_label, text)
        return _OPERATOR.search(without_labels) is not None

    def find(self, words: str) -> Work[list[str]]:
        """Return the nodes that match every word, in inventory order. This generator yields where it can pause.

        A word such as `who` or `kernel` excludes no nodes, but asks for columns of the table. The search sets `columns`
        to those and to the columns in which words matched, and `names_column` to whether there was such a word.
        """
        phrases = self._phrases(search_words(words))
        column_words = [phrase for phrase in phrases if self._is_column_word(phrase)]
        phrases = [phrase for phrase in phrases if phrase not in column_words]

        columns: set[str] = set()
        for word in column_words:
            columns.update(_COLUMN_WORDS[word])
        if any(phrase in _USAGE_WORDS for phrase in phrases):
            columns.add("users")  # also without a match, so that the nodes are asked who works on them

        inventory_texts = self._inventory_texts
        names = []
        for batch in batches(list(self.nodes)):
            for name in batch:
                # What the inventory does not say about a node must be found in its status.
                inventory_text = inventory_texts[name]
                missing = [phrase for phrase in phrases if phrase not in inventory_text]
                if not missing:
                    names.append(name)
                    continue
                matched_columns = self._match_status(name, missing)
                if matched_columns is not None:
                    names.append(name)
                    columns.update(matched_columns)
            yield

        self.columns = tuple(sorted(columns - {"why"}))  # WHY, the cause of a problem, is shown by default anyway
        self.names_column = bool(column_words)
        return names

    def _is_column_word(self, word: str) -> bool:
        """Return whether a word names a column. It does not if a name, group or label of a node starts with it."""
        if word not in _COLUMN_WORDS:
            return False
        # In these texts, each field follows a line break.
        return not any(f"\n{word}" in text for text in self._inventory_texts.values())

    def _match_status(self, name: str, words: Sequence[str]) -> list[str] | None:
        """Return the column in which each word matches a node's status, or None if a word does not match."""
        status = self._status(name)
        columns = []
        for word in words:
            column = self._match_word(status, word)
            if not column:
                return None
            columns.append(column)
        return columns

    def _match_word(self, status: Status, word: str) -> str:
        """Return the name of the column in which a word matches a node's status, or "" if it matches nowhere.

        A word may be anywhere in the state or its reasons (the column `why`). It must be at the start of a user, of a
        word of the system's name, or of the kernel's version.
        """
        if word in _USAGE_WORDS:  # not looked up in the reasons, where `2 GB free` means the opposite
            return "users" if self._usage(status).word == word else ""  # `.word` is `free`, `busy` or ""
        if word in fold_case(state_text(status)):
            return "why"

        users = self._usage(status).users
        if len(word) < _MIN_WORD:
            return "users" if word in users else ""
        if any(fold_case(user).startswith(word) for user in users):
            return "users"

        if status.facts:
            # With the blanks, the word matches only at the start of a word.
            system = fold_case(" " + format_system(status) + " " + status.facts.os)
            if " " + word in system:
                return "system"
        if fold_case(format_kernel(status)).startswith(word):
            return "kernel"
        return ""

    def first(self, text: str, names: Sequence[str]) -> str | None:
        """Return the best of the matching `names`: the node whose name or address is `text`, or else the first."""
        wanted = fold_case(text.strip())
        for name in names:
            if wanted in (fold_case(name), fold_case(self.nodes[name].address)):
                return name
        return names[0] if names else None

    # ---- index ----

    @cached_property
    def _inventory_texts(self) -> Mapping[str, str]:
        """The name, address, groups and labels of each node as one text.

        Each field has a line break before and after it, so that no match spans two fields.
        """
        label_texts = {label: "\n".join(spellings) for label, spellings in self._spellings_by_label.items()}
        texts: dict[str, str] = {}
        for name, node in self.nodes.items():
            names = fold_case("\n".join((name, node.address, *node.groups)))
            labels = [label_texts[label] for label in node.labels.items()]
            texts[name] = "\n".join(["", names, *labels, ""])
        return texts

    @cached_property
    def _spellings_by_label(self) -> Mapping[tuple[str, str], Sequence[str]]:
        """The ways to search for each (name, value) of a label: `rack=a`, `rack a` and `a`."""
        labels = {label for node in self.nodes.values() for label in node.labels.items()}
        spellings = {}
        for name, value in labels:
            variants = (f"{name}={value}", f"{name} {value}", value)
            # Fold the case and the blanks in the same way as in the typed text.
            spellings[name, value] = [" ".join(search_words(variant)) for variant in variants]
        return spellings

    @cached_property
    def _label_names(self) -> frozenset[str]:
        """The names of all labels, in lower case."""
        return frozenset(name.lower() for name, _value in self._spellings_by_label)

    @cached_property
    def _label_spellings(self) -> frozenset[str]:
        """All ways to search for any label."""
        return frozenset(chain.from_iterable(self._spellings_by_label.values()))

    def _phrases(self, words: Sequence[str]) -> list[str]:
        """Return the texts to search for. Each is one word, or several words that spell a label.

        With the label `rack=a`, the words `web rack a` give `web` and `rack a`. On its own, `a` would match every node
        that has a rack, because the word `rack` contains it.
        """
        phrases: list[str] = []
        start = 0
        while start < len(words):
            # Take the longest run of words that is a label, or else a single word.
            end = min(len(words), start + _MAX_PHRASE_WORDS)
            while end > start + 1 and " ".join(words[start:end]) not in self._label_spellings:
                end -= 1
            phrase = " ".join(words[start:end])

            # A complete label must match a whole field, as in selections: `rack=1` is not `rack=10`.
            # An incomplete one matches as a substring.
            if "=" in phrase and phrase in self._label_spellings:
                phrase = f"\n{phrase}\n"  # the fields of `_inventory_texts` are between line breaks
            phrases.append(phrase)
            start = end
        return phrases


def state_text(status: Status) -> str:
    """Return the searchable text of a node's state and of the reasons for it, one field per line."""
    verdict = status.verdict
    is_up = status.reach.up
    needs_reboot = is_up and status.sample and status.sample.metrics.get("reboot")
    reboot = describe_scheduled_reboot(status)
    if needs_reboot:
        reboot = f"needs a reboot\n{reboot}".rstrip()
    if is_up and verdict.state is State.OK and not verdict.reasons and not verdict.maintenance:
        return reboot  # fast path for most nodes

    state = display_state(status)
    fields = []
    if state.kind is not StateKind.UP:
        # The two labels can differ, as in `behind gw1` and `cut off`.
        fields += [state.label, STATE_LABELS[state.kind], status.reach.error]
    fields.append(reboot)
    fields += [reason.text for reason in verdict.reasons]
    return "\n".join(fields)
