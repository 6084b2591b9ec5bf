"""The marked nodes, which are the targets of actions. Marks survive changes of filter, order, layout and screen."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from .text import plain


class Marks:
    """The set of nodes that the user has marked. `nodes` lists all nodes in inventory order."""

    def __init__(self, nodes: Collection[str] = ()) -> None:
        self._nodes = nodes
        self._names: set[str] = set()

    def set_nodes(self, nodes: Collection[str]) -> None:
        """Follow a reloaded inventory. Removed nodes lose their marks."""
        self._nodes = nodes
        self.set(self._names)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __len__(self) -> int:
        return len(self._names)

    def all(self, names: Iterable[str]) -> bool:
        """Whether all of these nodes are marked. False if no node is marked at all."""
        return bool(self._names) and self._names.issuperset(names)

    @property
    def names(self) -> list[str]:
        """The marked nodes, in the inventory's order."""
        if not self._names:
            return []  # without going through a large fleet
        return [name for name in self._nodes if name in self._names]

    def toggle(self, name: str) -> bool:
        """Mark or unmark a node. Return whether it is marked now."""
        if name in self._names:
            self._names.discard(name)
        elif name in self._nodes:
            self._names.add(name)
        return name in self._names

    def set(self, names: Iterable[str]) -> None:
        """Mark exactly these nodes. Names that are not in the inventory are ignored."""
        self._names = {name for name in names if name in self._nodes}

    def add(self, names: Iterable[str]) -> None:
        self.set(self._names.union(names))

    def toggle_all(self, names: Sequence[str]) -> None:
        """Mark these nodes, or unmark them if all are already marked."""
        if self._names.issuperset(names):
            self.set(self._names.difference(names))
        else:
            self.set(self._names.union(names))

    def invert(self, names: Sequence[str]) -> None:
        self.set(self._names.symmetric_difference(names))

    def clear(self) -> None:
        self.set(())

    def targets(self, selected: Iterable[str]) -> list[str]:
        """The marked nodes, or the selected ones if none is marked."""
        return self.names or list(selected)

    def describe(self, names: Sequence[str]) -> str:
        """Name some nodes in a few words, such as `web07`, `12 nodes`, `3 marked nodes` or `all 40 nodes`."""
        if len(names) == 1:
            return plain(names[0])
        if names and len(names) == len(self._nodes):
            return f"all {len(names)} nodes"
        if names and list(names) == self.names:
            return f"{len(names)} marked nodes"
        return f"{len(names)} nodes"
