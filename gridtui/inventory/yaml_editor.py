"""Change a YAML or JSON inventory by replacing spans of its text. Round-trip libraries would reformat other lines.

An *entry* is a key with its value, and `keys` is the way to one from the root, such as ("all", "hosts", "web1"). A
mapping is written in *block* style, with one entry per line, or in *flow* style: `{a: 1, b: 2}`. An *alias* (`*name`)
repeats the value that has the *anchor* `&name`. A *position* is an index into the text.

The base class has the `text`, and the methods that change it: `splice(start, end, new)` replaces a span, and
`insert_lines(at, lines)` adds lines below the one with the position `at`. A *mention* is one place that lists a host. A
*path* is a list of entries: the root, and then the entry for each of some `keys`.

Unusual syntax can give a wrong result, so callers must verify it by loading it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import yaml

from .editor import FileEditor, Mention

Keys = tuple[str, ...]

_COLON = re.compile(r"[ \t]*:")
_COMMA = re.compile(r"\s*,[ \t]*")
_ANCHOR = re.compile(r"&\S+\s+")
_UNREADABLE = re.compile("[\udc80-\udcff]")
"""The characters that stand for bytes that are not UTF-8."""
_JSON_START = re.compile(r'\s*\{\s*"')
_NO_WRAPPING = 1 << 30
"""A line width that no value reaches."""


@dataclass(slots=True)
class YamlEntry:
    """A key and its value, as positions in the text."""

    start: int = 0
    """Where the key begins."""
    key_end: int = 0
    value_start: int = 0
    end: int = 0
    """Where the value ends."""
    in_flow: bool = False
    """Whether the entry is inside a mapping in flow style."""
    kind: str = "scalar"
    """What the value is: `scalar`, `alias`, `empty`, or else `block` or `flow` for a mapping or a list."""
    children: dict[str, YamlEntry] = field(default_factory=dict)
    """The entries of the value, if it is a mapping."""

    @property
    def last(self) -> YamlEntry | None:
        """The child that comes last in the text, if there is any."""
        return max(self.children.values(), key=lambda child: child.start, default=None)

    def get_section(self, key: str) -> dict[str, YamlEntry]:
        """Return the entries below one child, such as a group's `hosts`. Empty if there is no such child."""
        return self.children[key].children if key in self.children else {}


class YamlEditor(FileEditor):
    """Edits a YAML or JSON file, and writes new entries in the style of those around them.

    Every change of the text makes all `YamlEntry` objects invalid.
    """

    _parsed_text: str | None = None
    _parsed_root: YamlEntry

    # ---- hosts ----

    def mentions(self) -> Iterator[Mention]:
        for group_keys, group in self._list_groups():
            for pattern, entry in group.get_section("hosts").items():
                # An alias has variables whose names are not known here. YAML's merge key stands for them.
                variables = ("<<",) if entry.kind == "alias" else tuple(entry.children)
                keys = (*group_keys, "hosts", pattern)
                yield Mention(
                    self, group=group_keys[-1], pattern=pattern, start=entry.start, variables=variables, keys=keys
                )

    def groups(self) -> set[str]:
        return {keys[-1] for keys, _ in self._list_groups()}

    def add_host(self, group: str, name: str) -> None:
        self.put((*self._find_group(group), "hosts", name), None)

    def remove_host(self, mention: Mention) -> None:
        self.delete(mention.keys)

    def rename_host(self, mention: Mention, pattern: str) -> None:
        entry = self._follow(mention.keys)[-1]
        new_key = self._format(pattern, quote=self.text[entry.start])
        self.splice(entry.start, entry.key_end, new_key)

    def move_host(self, mention: Mention, group: str) -> None:
        """Move a host to `group`. As far as possible, it keeps its old text, with the layout and the comments."""
        old = self._follow(mention.keys)[-1]
        old_text = self.text[old.start : old.end]
        old_indent = self._indent(old)
        comment = self.text[old.end : self.line_end(old.end)]

        # First move only the name. The new entry is a placeholder, which the old text then replaces.
        new_keys = (*self._find_group(group), "hosts", mention.pattern)
        self.remove_host(mention)
        self.put(new_keys, value=None)
        new = self._follow(new_keys)[-1]

        can_move_comment = not (old.in_flow or new.in_flow)  # in flow style, the rest of the line may be other entries
        if old.kind == "empty" and not can_move_comment:  # there are no variables and no comment to move
            return
        if old.kind == "block" and new.in_flow:  # block style cannot be inside flow style, so format it anew
            (variables,) = yaml.safe_load(old_indent + old_text).values()
            self.put(new_keys, variables)
            return

        if can_move_comment:
            old_text += comment
        reindented = old_text.replace("\n" + old_indent, "\n" + self._indent(new))
        self.splice(new.start, new.end, reindented)

    def set_variable(self, mention: Mention, variable: str, value: Any) -> None:
        if value is None:
            self.delete((*mention.keys, variable))
        else:
            self.put((*mention.keys, variable), value)

    def _list_groups(self) -> list[tuple[Keys, YamlEntry]]:
        """Return the keys and the entry of each group at any depth, in the order in which their hosts are written."""
        groups: list[tuple[Keys, YamlEntry]] = [((name,), entry) for name, entry in self._root.children.items()]
        for keys, group in groups:  # the loop also reaches the groups that it appends
            subgroups = group.get_section("children")
            groups += [((*keys, "children", name), entry) for name, entry in subgroups.items()]

        def position_of_hosts(keys_and_group: tuple[Keys, YamlEntry]) -> int:
            _, group = keys_and_group
            return group.children.get("hosts", group).start

        return sorted(groups, key=position_of_hosts)

    def _find_group(self, name: str) -> Keys:
        """Return the keys of a group, preferably where it last lists hosts. For a new group, choose its keys."""
        definitions = [(keys, group) for keys, group in self._list_groups() if keys[-1] == name]
        with_hosts = [keys for keys, group in definitions if "hosts" in group.children]
        if with_hosts:
            return with_hosts[-1]
        if definitions:
            keys, _ = definitions[-1]
            return keys

        if name in ("all", "ungrouped"):  # a host that is only in `all` counts as ungrouped
            return ("all",)
        is_all_the_only_top_group = list(self._root.children) == ["all"]
        return ("all", "children", name) if is_all_the_only_top_group else (name,)

    # ---- keys and values ----

    def put(self, keys: Keys, value: Any) -> None:
        """Set a value, and create the mappings above it. In an existing mapping, only the differences are written."""
        path = self._follow(keys)
        entry = path[-1]
        missing_keys = keys[len(path) - 1 :]  # the path also has the root
        if missing_keys:
            self._insert(path, missing_keys, value)
        elif isinstance(value, dict) and value and entry.children:
            self._update_mapping(keys, entry, value)
        elif entry.kind in ("empty", "block"):  # replace all after the key, so that the value is on its line
            self.splice(entry.key_end, entry.end, f": {self._format(value)}")
        else:  # replace only the value
            anchor = _ANCHOR.match(self.text, entry.value_start)  # it stays, because aliases may need it
            start = anchor.end() if anchor else entry.value_start
            self.splice(start, entry.end, self._format(value, quote=self.text[start]))

    def _update_mapping(self, keys: Keys, entry: YamlEntry, new: dict[str, Any]) -> None:
        """Make the mapping of the `entry` at `keys` equal to `new`, and leave its unchanged entries alone."""
        # To learn the old values, load this entry alone. Its first line gets its indentation back, like the others.
        entry_text = self._indent(entry) + self.text[entry.start : entry.end]
        old = yaml.safe_load(entry_text)[keys[-1]]

        for key, value in new.items():
            if value != old.get(key):
                self.put((*keys, key), value)
        for key in old:
            if key not in new:
                self.delete((*keys, key))

    def delete(self, keys: Keys) -> None:
        """Delete an entry, if it exists. If it has its lines to itself, they are deleted too."""
        path = self._follow(keys)
        exists = len(path) == len(keys) + 1  # the path also has the root
        if not exists:
            return
        parent, entry = path[-2:]

        following_comma = _COMMA.match(self.text, entry.end) if entry.in_flow else None
        end = following_comma.end() if following_comma else entry.end
        if self._starts_line(entry) and self._ends_line(end):
            self.delete_lines(entry.start, end)
        else:
            self.splice(entry.start, end, "")

        if entry.in_flow and not following_comma:
            self._delete_comma_before(entry, parent)

    def _delete_comma_before(self, deleted: YamlEntry, parent: YamlEntry) -> None:
        """Delete the comma that is left over after the last entry of a flow mapping was deleted.

        The positions before the deleted entry are still valid.
        """
        earlier_ends = [child.end for child in parent.children.values() if child.start < deleted.start]
        if not earlier_ends:
            return
        previous_end = max(earlier_ends)
        comma = _COMMA.match(self.text, previous_end, deleted.start)
        if not comma:
            return

        after_spaces = comma.end()  # the match includes the spaces after the comma
        if self._ends_line(after_spaces):  # keep those spaces, because a comment may follow
            after_comma = self.text.index(",", previous_end) + 1
            self.splice(previous_end, after_comma, "")
        else:
            self.splice(previous_end, after_spaces, "")

    def _insert(self, path: Sequence[YamlEntry], keys: Keys, value: Any) -> None:
        """Add a value below the last entry of `path`, with a new entry for each of `keys`."""
        parent = path[-1]
        nested = value
        for key in reversed(keys):
            nested = {key: nested}
        flow_entry = self._format(nested)[1:-1]  # `a: {b: 1}`, without the outer braces

        if parent.kind == "alias":  # merge the alias into a new mapping
            alias = self.text[parent.value_start : parent.end]
            self.splice(parent.value_start, parent.end, "{<<: " + alias + ", " + flow_entry + "}")
        elif parent.kind == "flow":
            self._append_in_flow(parent, flow_entry)
        elif parent.in_flow or _should_start_flow(path, keys, value):  # its value becomes a new flow mapping
            self.splice(parent.key_end, parent.end, ": {" + flow_entry + "}")
        else:
            self._append_in_block(path, keys, value)

    def _append_in_flow(self, parent: YamlEntry, flow_entry: str) -> None:
        """Append the text of an entry to a flow mapping. It gets its own line if the entry before it has one."""
        last = parent.last
        if last is None:
            closing_brace = parent.end - 1
            self.splice(closing_brace, closing_brace, flow_entry)
        elif self._starts_line(last) and self._ends_line(last.end):
            self.insert_lines(last.end, [self._indent(last) + flow_entry])
            self.splice(last.end, last.end, ",")  # only now, because it moves the positions after it
        else:
            self.splice(last.end, last.end, f", {flow_entry}")

    def _append_in_block(self, path: Sequence[YamlEntry], keys: Keys, value: Any) -> None:
        """Append one line for each of `keys` below the last entry of `path`. The last line has the value."""
        parent = path[-1]
        step = self._find_indent_step()
        if parent.last:
            indent = self._indent(parent.last)
        elif len(path) > 1:
            indent = self._indent(parent) + step
        else:  # the first entry of the file
            indent = ""

        lines = []
        for key in keys:
            lines.append(f"{indent}{self._format(key)}:")
            indent += step
        if value is not None:
            lines[-1] += f" {self._format(value)}"

        self.insert_lines(parent.end, lines)
        if parent.kind == "scalar":  # remove its `~` or `null`
            self.splice(parent.key_end, parent.end, ":")

    def _find_indent_step(self) -> str:
        """Return the indentation that this file uses for one level. The default is two spaces."""
        for top_entry in self._root.children.values():
            if top_entry.kind == "block" and top_entry.last:
                return self._indent(top_entry.last)
        return "  "

    def _format(self, value: Any, quote: str = "") -> str:
        """Format a value on one line.

        `quote` is the first character of the value that it replaces. If that is a quote, a text gets the same one.
        """
        is_text = isinstance(value, str)
        is_json_file = _JSON_START.match(self.text)
        if is_json_file or (is_text and quote == '"'):  # a string of JSON is also valid in YAML
            return json.dumps(value, ensure_ascii=False)

        # Inside a list, a value is quoted so that it is also valid in flow style. The brackets are then removed.
        as_list: str = yaml.safe_dump(
            [value],
            default_style="'" if is_text and quote == "'" else None,
            default_flow_style=True,
            allow_unicode=True,
            sort_keys=False,
            width=_NO_WRAPPING,
        )
        return as_list.strip()[1:-1]

    def _indent(self, entry: YamlEntry) -> str:
        """Return the whitespace that reaches from the start of a line to the column of an entry."""
        before_entry = self.text[self.line_start(entry.start) : entry.start]
        return re.sub(r"\S", " ", before_entry)

    def _starts_line(self, entry: YamlEntry) -> bool:
        """Whether there is only whitespace before an entry on its line."""
        before_entry = self.text[self.line_start(entry.start) : entry.start]
        return not before_entry.strip()

    def _ends_line(self, at: int) -> bool:
        """Whether there is only whitespace or a comment from `at` to the end of its line."""
        rest = self.text[at : self.line_end(at)].strip()
        return not rest or rest.startswith("#")

    # ---- positions ----

    def _follow(self, keys: Keys) -> list[YamlEntry]:
        """Return the root, followed by the entry for each of `keys`, as far as they exist."""
        path = [self._root]
        for key in keys:
            if key not in path[-1].children:
                break
            path.append(path[-1].children[key])
        return path

    @property
    def _root(self) -> YamlEntry:
        """The entry whose children are the top-level keys. The text is parsed again whenever it has changed."""
        if self._parsed_text is not self.text:
            self._parsed_root = self._parse()
            self._parsed_text = self.text
        return self._parsed_root

    def _parse(self) -> YamlEntry:
        """Find the positions of all entries in the first mapping of the text, and return their root."""
        loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # the faster one, if PyYAML was built with it
        # PyYAML rejects bytes that are not UTF-8. One `?` for each of them keeps all positions the same.
        readable_text = _UNREADABLE.sub("?", self.text)
        # Read PyYAML's events instead of its tree of nodes. In the tree, an alias has the position of its anchor.
        events = yaml.parse(readable_text, loader)

        root = YamlEntry(end=len(self.text.rstrip()), kind="empty")
        for event in events:
            if isinstance(event, yaml.MappingStartEvent):
                self._read_value(root, event, events)
                break
        return root

    def _read_value(self, entry: YamlEntry, first: Any, events: Iterator[Any]) -> None:
        """Fill in the value of `entry`. It begins with the event `first`, and its other events come from `events`."""
        entry.value_start = first.start_mark.index
        entry.end = first.end_mark.index
        if isinstance(first, yaml.CollectionStartEvent):
            self._read_collection(entry, first, events)
        elif isinstance(first, yaml.AliasEvent):
            entry.kind = "alias"
        elif entry.value_start == entry.end:  # a key without a value: the entry ends after its colon, if it has one
            entry.kind = "empty"
            colon = _COLON.match(self.text, entry.key_end)
            entry.end = colon.end() if colon else entry.key_end
        else:
            # A scalar of several lines includes the line breaks after it. They are not part of the entry.
            scalar = self.text[entry.value_start : entry.end]
            entry.end = entry.value_start + len(scalar.rstrip())

    def _read_collection(self, entry: YamlEntry, first: Any, events: Iterator[Any]) -> None:
        """Like `_read_value`, for a mapping or a list. Only the entries of a mapping become children."""
        is_flow = bool(first.flow_style)
        entry.kind = "flow" if is_flow else "block"

        event = next(events)
        while not isinstance(event, yaml.CollectionEndEvent):
            if isinstance(first, yaml.MappingStartEvent):  # a key comes next, and then its value
                key_start, key_end = self._read_span(event, events)
                child = YamlEntry(start=key_start, key_end=key_end, in_flow=is_flow)
                self._read_value(child, next(events), events)
                key = getattr(event, "value", "")  # a key that is not a scalar has no text
                entry.children[key] = child
                entry.end = child.end
            else:  # an item of the list comes next
                _, entry.end = self._read_span(event, events)
            event = next(events)

        if is_flow and event.end_mark:  # include the closing bracket
            entry.end = event.end_mark.index

    def _read_span(self, first: Any, events: Iterator[Any]) -> tuple[int, int]:
        """Read the events of one key or one item of a list, and return where it starts and ends."""
        item = YamlEntry(key_end=first.start_mark.index)  # as if it were the value of a key without any text
        self._read_value(item, first, events)
        return item.value_start, item.end


def _should_start_flow(path: Sequence[YamlEntry], keys: Keys, value: Any) -> bool:
    """Whether to write a host's first variable in flow style, because all other hosts with variables are written so.

    `path` leads to the entry that gets the new `keys` with the `value`.
    """
    is_deep_enough_for_host = len(path) > 3  # the root, a group, `hosts` and the host
    is_first_variable = not path[-1].children and len(keys) == 1 and value
    if not is_deep_enough_for_host or not is_first_variable:
        return False

    siblings = path[-2].children.values()
    styles = {sibling.kind for sibling in siblings if sibling.children}
    return styles == {"flow"}
