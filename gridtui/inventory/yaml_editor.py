"""Change a YAML or JSON inventory by replacing spans of its text. Round-trip libraries would reformat other lines.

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


@dataclass(slots=True)
class YamlEntry:
    """A key and its value, as positions in the text."""

    start: int = 0
    key_end: int = 0
    value: int = 0
    end: int = 0
    in_flow: bool = False
    kind: str = "scalar"
    """Or `block` and `flow` for mappings, `alias`, and `empty`."""
    children: dict[str, YamlEntry] = field(default_factory=dict)

    @property
    def last(self) -> YamlEntry | None:
        return max(self.children.values(), key=lambda child: child.start, default=None)


class YamlEditor(FileEditor):
    _parsed: tuple[str, YamlEntry] | None = None

    # ---- hosts ----

    def mentions(self) -> Iterator[Mention]:
        for keys, group in self._groups():
            for pattern, entry in group.children.get("hosts", YamlEntry()).children.items():
                variables = tuple(entry.children) or (("<<",) if entry.kind == "alias" else ())
                yield Mention(self, keys[-1], pattern, entry.start, variables, (*keys, "hosts", pattern))

    def groups(self) -> set[str]:
        return {keys[-1] for keys, _ in self._groups()}

    def add_host(self, group: str, name: str) -> None:
        self.put((*self._find_group(group), "hosts", name), None)

    def remove_host(self, mention: Mention) -> None:
        self.delete(mention.keys)

    def rename_host(self, mention: Mention, pattern: str) -> None:
        entry = self._follow(mention.keys)[-1]
        self.splice(entry.start, entry.key_end, self._format(pattern, self.text[entry.start]))

    def move_host(self, mention: Mention, group: str) -> None:
        old = self._follow(mention.keys)[-1]
        keys = (*self._find_group(group), "hosts", mention.pattern)
        text = self.text[old.start : old.end]
        comment = self.text[old.end : self.line_end(old.end)]
        indent = self._indent(old)
        self.remove_host(mention)
        self.put(keys, None)
        new = self._follow(keys)[-1]
        if old.kind == "empty" and (old.in_flow or new.in_flow):
            return
        if new.in_flow and old.kind == "block":
            (variables,) = yaml.safe_load(indent + text).values()
            self.put(keys, variables)
        else:
            text += "" if old.in_flow or new.in_flow else comment
            self.splice(new.start, new.end, text.replace("\n" + indent, "\n" + self._indent(new)))

    def set_variable(self, mention: Mention, variable: str, value: Any) -> None:
        if value is None:
            self.delete((*mention.keys, variable))
        else:
            self.put((*mention.keys, variable), value)

    def _groups(self) -> list[tuple[Keys, YamlEntry]]:
        groups: list[tuple[Keys, YamlEntry]] = [((name,), entry) for name, entry in self._root.children.items()]
        for keys, group in groups:
            children = group.children.get("children", YamlEntry()).children
            groups += [((*keys, "children", name), entry) for name, entry in children.items()]
        return sorted(groups, key=lambda pair: pair[1].children.get("hosts", pair[1]).start)

    def _find_group(self, name: str) -> Keys:
        """The path of a group, preferably where it lists hosts; for a new group, the path that it should get."""
        candidates = [("hosts" in group.children, keys) for keys, group in self._groups() if keys[-1] == name]
        if candidates:
            return max(reversed(candidates), key=lambda pair: pair[0])[1]
        if name in ("all", "ungrouped"):
            return ("all",)
        return ("all", "children", name) if list(self._root.children) == ["all"] else (name,)

    # ---- keys and values ----

    def put(self, keys: Keys, value: Any) -> None:
        """Set a value, and create the mappings above it. In an existing mapping, only the differences are written."""
        path = self._follow(keys)
        entry = path[-1]
        missing = keys[len(path) - 1 :]
        if missing:
            self._insert(path, missing, value)
        elif isinstance(value, dict) and value and entry.children:
            before = yaml.safe_load(self._indent(entry) + self.text[entry.start : entry.end])[keys[-1]]
            for key in {**value, **before}:
                if key not in value:
                    self.delete((*keys, key))
                elif value[key] != before.get(key):
                    self.put((*keys, key), value[key])
        elif entry.kind in ("empty", "block"):
            self.splice(entry.key_end, entry.end, f": {self._format(value)}")
        else:
            anchor = _ANCHOR.match(self.text, entry.value)
            start = anchor.end() if anchor else entry.value
            self.splice(start, entry.end, self._format(value, self.text[start]))

    def delete(self, keys: Keys) -> None:
        path = self._follow(keys)
        if len(path) <= len(keys):
            return
        parent, entry = path[-2:]
        comma = _COMMA.match(self.text, entry.end) if entry.in_flow else None
        end = comma.end() if comma else entry.end
        if self._starts_line(entry) and self._ends_line(end):
            self.delete_lines(entry.start, end)
        else:
            self.splice(entry.start, end, "")
        previous = max((child.end for child in parent.children.values() if child.start < entry.start), default=0)
        if entry.in_flow and previous and not comma and (comma := _COMMA.match(self.text, previous, entry.start)):
            end = self.text.index(",", previous) + 1 if self._ends_line(comma.end()) else comma.end()
            self.splice(previous, end, "")

    def _insert(self, path: Sequence[YamlEntry], keys: Keys, value: Any) -> None:
        parent = path[-1]
        last = path[-1].last
        nested = value
        for key in reversed(keys):
            nested = {key: nested}
        pair = self._format(nested)[1:-1]
        if parent.kind == "alias":
            self.splice(parent.value, parent.end, f"{{<<: {self.text[parent.value : parent.end]}, {pair}}}")
        elif parent.kind == "flow":
            if last is None:
                self.splice(parent.end - 1, parent.end - 1, pair)
            elif self._starts_line(last) and self._ends_line(last.end):
                self.insert_lines(last.end, [self._indent(last) + pair])
                self.splice(last.end, last.end, ",")
            else:
                self.splice(last.end, last.end, f", {pair}")
        elif parent.in_flow or (
            last is None and len(path) > 3 and len(keys) == 1 and value and _prefers_flow(path[-2])
        ):
            self.splice(parent.key_end, parent.end, f": {{{pair}}}")
        else:
            step = next(
                (self._indent(top.last) for top in self._root.children.values() if top.kind == "block" and top.last),
                "  ",
            )
            indent = self._indent(last) if last else self._indent(parent) + step if len(path) > 1 else ""
            lines = [f"{indent}{step * depth}{self._format(key)}:" for depth, key in enumerate(keys)]
            lines[-1] += "" if value is None else f" {self._format(value)}"
            self.insert_lines(parent.end, lines)
            if parent.kind == "scalar":  # `~` or `null`
                self.splice(parent.key_end, parent.end, ":")

    def _format(self, value: Any, quote: str = "") -> str:
        """Format a value on one line. `quote` is the first character of the value that it replaces."""
        if re.match(r'\s*\{\s*"', self.text) or (quote == '"' and isinstance(value, str)):
            return json.dumps(value, ensure_ascii=False)
        style = "'" if quote == "'" and isinstance(value, str) else None
        options: dict[str, Any] = {
            "default_flow_style": True,
            "allow_unicode": True,
            "sort_keys": False,
            "width": 1 << 30,
        }
        return str(yaml.safe_dump([value], default_style=style, **options)).strip()[1:-1]

    def _indent(self, entry: YamlEntry) -> str:
        return re.sub(r"\S", " ", self.text[self.line_start(entry.start) : entry.start])

    def _starts_line(self, entry: YamlEntry) -> bool:
        return not self.text[self.line_start(entry.start) : entry.start].strip()

    def _ends_line(self, at: int) -> bool:
        return self.text[at : self.line_end(at)].strip()[:1] in ("", "#")

    # ---- positions ----

    def _follow(self, keys: Keys) -> list[YamlEntry]:
        """The root and the entries on a path, as far as they exist."""
        path = [self._root]
        for key in keys:
            if key not in path[-1].children:
                break
            path.append(path[-1].children[key])
        return path

    @property
    def _root(self) -> YamlEntry:
        if self._parsed is None or self._parsed[0] is not self.text:
            # Events, because composed nodes give an alias the position of its anchor.
            events = yaml.parse(_UNREADABLE.sub("?", self.text), getattr(yaml, "CSafeLoader", yaml.SafeLoader))
            root = YamlEntry(end=len(self.text.rstrip()), kind="empty")
            first = next((event for event in events if isinstance(event, yaml.MappingStartEvent)), None)
            if first:
                self._read_value(root, first, events)
            self._parsed = self.text, root
        return self._parsed[1]

    def _read_value(self, entry: YamlEntry, first: Any, events: Iterator[Any]) -> YamlEntry:
        entry.value = first.start_mark.index
        entry.end = first.end_mark.index
        if isinstance(first, yaml.CollectionStartEvent):
            while not isinstance(event := next(events), yaml.CollectionEndEvent):
                child = self._read_value(YamlEntry(key_end=event.start_mark.index), event, events)
                if isinstance(first, yaml.MappingStartEvent):
                    child = YamlEntry(child.value, child.end, in_flow=bool(first.flow_style))
                    entry.children[getattr(event, "value", "")] = self._read_value(child, next(events), events)
                entry.end = child.end
            entry.kind = "flow" if first.flow_style else "block"
            if first.flow_style and event.end_mark:
                entry.end = event.end_mark.index
        elif isinstance(first, yaml.AliasEvent):
            entry.kind = "alias"
        elif entry.value == entry.end:
            entry.kind = "empty"
            colon = _COLON.match(self.text, entry.key_end)
            entry.end = colon.end() if colon else entry.key_end
        else:  # a block scalar includes the line breaks after it
            entry.end = entry.value + len(self.text[entry.value : entry.end].rstrip())
        return entry


def _prefers_flow(mapping: YamlEntry) -> bool:
    return {child.kind for child in mapping.children.values() if child.children} == {"flow"}
