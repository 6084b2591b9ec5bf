"""Recognise an inventory that has moved, so that it keeps its history and the state of its alerts.

State files are named after the paths at which an inventory was first used: its *origin*. `inventories.json` in the state directory lists
each place of an inventory with its origin and nodes. A new place inherits the origin of one with similar nodes whose files are gone. The
default place also does so while they exist. Other copies stay separate, because people make them to check with other rules.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .._base import store
from .._base.watch_socket import identify
from ..errors import GridtuiError, InventoryError, StateError
from ..settings import config_folder, state_folder
from .contents import Inventory
from .loader import load

_FILE = "inventories.json"
_MAX_GONE = 50
"""Places to remember after their files are gone. A script may use a new temporary inventory in every run."""


@dataclass
class _Place:
    paths: list[str]
    """Empty if another inventory has taken them."""
    origin: list[str]
    nodes: dict[str, str]
    """Each node's `_hash_address`."""
    superseded: bool = False
    """Whether the inventory was moved or copied from here."""
    notice: str = ""
    """What the user was last told about that."""

    @property
    def gone(self) -> bool:
        return not self.paths or is_missing(self.paths) or _resolve(self.paths) != self.paths


def find_origin(inventory: Inventory, on_error: Callable[[GridtuiError], None] | None = None) -> tuple[Path, ...]:
    """Return the absolute paths after which the inventory's state is named. Do not resolve them: they may have become links.

    Only the first call for a loaded inventory reads files. `on_error` is called if the list of places exists and is unusable.
    """
    if inventory.sources and not inventory._origin:
        origin = paths = _resolve(inventory.sources)
        existed = os.path.exists(state_folder() / _FILE)
        try:
            place = _get_place(_read_places(), paths)
            origin = place.origin if place else paths
            # An empty or incomplete inventory says nothing about its fleet, and a pipe has no place.
            complete = inventory.nodes and not inventory.left_out and not is_missing(paths)
            if complete and (not place or place.superseded or place.notice or place.nodes != _hash_nodes(inventory)):
                with _edit_places() as places:
                    origin = _register(places, inventory).origin
        except GridtuiError as error:
            if on_error and existed:
                on_error(error)
        inventory._origin[:] = map(Path, origin)
    return tuple(inventory._origin)


def find_move(sources: Sequence[Path]) -> tuple[Path, ...]:
    """Return where the inventory is now, if its `sources` are missing and it was recognised at another place."""
    if not is_missing(sources):
        return ()
    paths = _resolve(sources)
    with suppress(StateError):
        places = _read_places()
        old = _get_place(places, paths) or _read_old_place(paths)
        names = set() if old else _read_checked_names(paths)
        known = [place.paths for place in reversed(places) if old and place.origin == old.origin and not place.gone]
        for candidate in (*known, _get_default()) if old or names else ():
            inventory = _try_load(candidate)
            if not inventory:
                if candidate in known:
                    return tuple(map(Path, candidate))  # the user needs to see its error
                continue
            nodes = _hash_nodes(inventory)
            similar = _is_similar(old.nodes.items(), nodes.items()) if old else _is_similar(names, nodes.keys())
            if not similar and candidate not in known:
                continue
            with _edit_places() as places:
                if old and not _get_place(places, paths):
                    places.append(old)
                origin = _register(places, inventory).origin
                if not old:  # names alone are enough to go on checking, but not to inherit
                    places.append(_Place(paths, origin, nodes, superseded=True))
            if similar or (old and old.origin == origin):
                return inventory.sources
    return ()


def is_missing(sources: Iterable[Path | str]) -> bool:
    return not all(map(os.path.exists, sources))


def is_same_inventory(sources: Sequence[Path], inventory: Inventory) -> bool:
    """Whether `sources` are the inventory's own, an equal copy, or those of a move that the user was told about. Raises StateError."""
    paths = _resolve(sources)
    if paths == _resolve(inventory.sources):
        return True
    place = _get_place(_read_places(), paths)
    if not place or place.origin != list(map(str, find_origin(inventory))):
        return False
    if is_missing(paths):
        return place.notice == "moved"
    copy = _try_load(paths)
    return copy is not None and copy.nodes == inventory.nodes


def list_node_names(inventory: Inventory) -> set[str]:
    """Return the nodes whose state must be kept: the inventory's, and those of a copy that shares its state."""
    names = set(inventory.nodes)
    origin = list(map(str, find_origin(inventory)))
    with suppress(StateError):
        names.update(*(place.nodes for place in _read_places() if place.origin == origin and not place.gone))
    return names


def find_differing_copy(inventory: Inventory) -> tuple[Path, ...]:
    """Return the place to which the inventory was copied, if that has other nodes."""
    with suppress(StateError):
        places = _read_places()
        own = _get_place(places, _resolve(inventory.sources))
        for place in places:
            if own and own.superseded and place.origin == own.origin and place.nodes != own.nodes and not place.gone:
                return tuple(map(Path, place.paths))
    return ()


def claim_notice(sources: Sequence[Path], notice: str) -> bool:
    """Note that the user is told that `sources` have `moved` or were `copied`. Returns False if that has happened before."""
    with suppress(GridtuiError), _edit_places() as places:
        place = _get_place(places, _resolve(sources))
        if place:
            before = place.notice
            place.notice = notice
            return before != notice
    return True


def _register(places: list[_Place], inventory: Inventory) -> _Place:
    """Add or update the inventory's place."""
    paths = _resolve(inventory.sources)
    nodes = _hash_nodes(inventory)
    place = _get_place(places, paths)
    if place and _is_replaced(places, place, inventory):
        place.paths = []
        place = None
    if not place:
        taken = any(other.origin == paths for other in places)
        previous = _find_previous(places, paths, nodes) if taken or not _has_state(paths) else None
        unused = [*paths, f"/{os.urandom(8).hex()}"] if taken else paths
        places.append(place := _Place(paths, previous.origin if previous else unused, nodes))
    place.nodes = nodes
    others = [other for other in places if other.origin == place.origin and other is not place]
    if not place.superseded or all(other.gone for other in others):  # or it has moved back
        place.superseded = False
        place.notice = ""
        for other in others:
            other.superseded = True
    return place


def _is_replaced(places: list[_Place], place: _Place, inventory: Inventory) -> bool:
    """Whether the files of `place` now hold another fleet, rather than an edited one."""
    nodes = _hash_nodes(inventory)
    shared = [other for other in places if other.origin == place.origin]
    if any(_is_similar(other.nodes.items(), nodes.items()) for other in shared):
        return False
    if place.superseded:
        return True
    default = None if _get_place(places, _get_default()) else _try_load(_get_default())
    if default and _is_similar(place.nodes.items(), _hash_nodes(default).items()):
        return True  # it has moved, and was not used since
    if any(other is not place and not other.gone for other in shared):
        return place.nodes.items().isdisjoint(nodes.items())  # the copy served as a template
    return not inventory.dynamic and {*nodes, *nodes.values()}.isdisjoint({*place.nodes, *place.nodes.values()})


def _find_previous(places: list[_Place], paths: list[str], nodes: Mapping[str, str]) -> _Place | None:
    """Return the place from which these nodes were moved to `paths`, or copied to the default place."""
    old = list(_list_old_places(places))
    in_use = [place.origin for place in (*places, *old) if not place.gone and not place.superseded]
    candidates = [
        place
        for place in reversed((*old, *places))
        if _is_similar(place.nodes.items(), nodes.items()) and (place.origin not in in_use or paths == _get_default())
    ]
    best = max(
        candidates,
        key=lambda place: (_has_state(place.origin), -len(place.nodes.items() ^ nodes.items()), place.gone),
        default=None,
    )
    if best and best in old:
        places.append(best)
    return best


def _is_similar(before: AbstractSet[object], after: AbstractSet[object]) -> bool:
    """Whether at least half of all nodes are in both."""
    return 2 * len(before & after) >= len(before | after) > 0


def _hash_nodes(inventory: Inventory) -> dict[str, str]:
    return {name: _hash_address(node.address, node.port) for name, node in inventory.nodes.items()}


def _hash_address(address: str, port: int | None) -> str:
    # Shorter than an address, which may come from a vault.
    return hashlib.sha256(ascii((address, port or 22)).encode()).hexdigest()[:5]


def _resolve(sources: Iterable[Path | str]) -> list[str]:
    return [os.path.realpath(source) for source in sources]


def _get_default() -> list[str]:
    return _resolve([config_folder() / "inventory.yaml"])


def _try_load(paths: Sequence[str]) -> Inventory | None:
    with suppress(InventoryError, OSError):
        inventory = load(list(map(Path, paths)))
        return inventory if inventory.nodes else None
    return None


# ---- the list of places ----


def _get_place(places: Iterable[_Place], paths: list[str]) -> _Place | None:
    return next((place for place in places if paths and place.paths == paths), None)


def _parse_place(entry: Mapping[str, Any]) -> _Place:
    """Raises TypeError. A value of a wrong type would otherwise end every check."""
    place = _Place(**entry)
    are_paths = all(isinstance(path, str) for path in [*place.paths, *place.origin])
    if not are_paths or not isinstance(place.nodes, dict):
        raise TypeError("invalid place")
    if not all(isinstance(digest, str) for digest in place.nodes.values()):
        raise TypeError("invalid node")
    return place


def _read_places() -> list[_Place]:
    document = store.read_json(path := state_folder() / _FILE)
    try:
        return [_parse_place(entry) for entry in document["places"]] if document else []
    except (KeyError, TypeError):
        raise StateError(f"{path} is damaged: invalid entry", hint="move it away") from None


@contextmanager
def _edit_places() -> Iterator[list[_Place]]:
    with store.lock("inventories", timeout=5):
        places = _read_places()
        before = [dict(vars(place)) for place in places]
        yield places
        if list(map(vars, places)) != before:
            # Keep the last place of an origin with state, or another inventory could take that origin.
            gone = [place for place in places if place.gone and (place.superseded or not _has_state(place.origin))]
            entries = [vars(place) for place in places if place not in gone[:-_MAX_GONE]]
            # The job queue has to know which inventories an earlier release may have used. Such a release drops this key.
            added = (store.read_json(state_folder() / _FILE) or {}).get("added", [])
            added = [*added, *(place.paths for place in places[len(before) :])]
            added = [entry["paths"] for entry in entries if entry["paths"] in added]
            document = {"schema": 1, "places": entries, "added": added}
            store.write(state_folder() / _FILE, json.dumps(document))  # paths need not be UTF-8


# ---- state of releases that had no such list ----


def _locate_recording(paths: Sequence[str]) -> Path:
    return state_folder() / "history" / f"{identify(paths)}.db"


def _locate_check(paths: Sequence[str]) -> Path:
    return state_folder() / f"check-{identify([*paths, '', ''])}.json"


def _has_state(paths: Sequence[str]) -> bool:
    return os.path.exists(_locate_recording(paths)) or os.path.exists(_locate_check(paths))


def _read_checked_names(paths: Sequence[str]) -> set[str]:
    document = store.read_json(_locate_check(paths))
    return set(document.get("nodes", ())) if isinstance(document, dict) else set()


def _read_old_place(paths: list[str]) -> _Place | None:
    _, nodes = _read_recording(_locate_recording(paths))
    return _Place(paths, paths, nodes) if nodes else None


def _list_old_places(places: Sequence[_Place]) -> Iterator[_Place]:
    """Yield the places that only their recordings know. These name their sources as typed, so the directory has to be guessed."""
    known = {_locate_recording(place.origin) for place in places}
    with suppress(OSError, RuntimeError):
        for file in sorted(set(state_folder().glob("history/*.db")) - known):
            sources, nodes = _read_recording(file)
            for folder in (Path(), Path.home(), *Path.home().glob("*")):
                paths = _resolve(folder / source for source in sources)
                if _locate_recording(paths) == file:
                    yield _Place(paths, paths, nodes)
                    break


def _read_recording(file: Path) -> tuple[list[str], dict[str, str]]:
    """Return a recording's sources and nodes, or nothing if it cannot be read."""
    from .._base.store.database import Database

    with suppress(StateError, ValueError), closing(Database.view(file, ["version 1", "version 2"])) as database:
        sources = database.value("SELECT value FROM about WHERE name = 'sources'") or ""
        bodies = {name: json.loads(body) for name, body in database.rows("SELECT name, body FROM nodes")}
        nodes = {name: _hash_address(body.get("address", ""), body.get("port")) for name, body in bodies.items()}
        return sources.splitlines(), nodes
    return [], {}
