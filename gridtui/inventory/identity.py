"""Recognise an inventory that has moved, so that it keeps its history and the state of its alerts.

A *place* is the paths at which an inventory has been used. Its *origin* is the paths of its first place, and its
*state* (the recording of its history, and what `check` remembers) is in files that are named after the origin.
`inventories.json` in the state directory lists each place with its origin and its nodes.

A new place inherits the origin of a place with similar nodes whose files are gone. The *default place*, which is
`inventory.yaml` in the configuration directory, also does so while those files exist. Other copies stay separate,
because people make them to check with other rules.

The *fleet* of an inventory is its machines. Two sets of nodes are *similar* if at least half of all nodes are in both.
A place is *superseded* if the inventory was moved or copied from it.

Earlier releases had no list of places. An *old place* is one that is known only from its recording.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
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
    """One entry in the list of places."""

    paths: list[str]
    """The resolved paths of the sources. Empty if another inventory has taken them."""
    origin: list[str]
    nodes: dict[str, str]
    """Each node's `_hash_address`."""
    superseded: bool = False
    """Whether the inventory was moved or copied from here."""
    notice: str = ""
    """What the user was last told about that: `moved`, `copied` or ''."""

    @property
    def gone(self) -> bool:
        """Whether the inventory is no longer here: its files were taken, are missing, or have become links."""
        return not self.paths or is_missing(self.paths) or _resolve(self.paths) != self.paths


def find_origin(inventory: Inventory, on_error: Callable[[GridtuiError], None] | None = None) -> tuple[Path, ...]:
    """Return the absolute paths after which the inventory's state is named.

    Do not resolve them: they may have become links. Only the first call for a loaded inventory reads files.
    `on_error` is called if the list of places exists and is unusable.
    """
    if inventory.sources and not inventory.cached_origin:
        origin = _look_up_origin(inventory, on_error)
        inventory.cached_origin[:] = [Path(path) for path in origin]
    return tuple(inventory.cached_origin)


def _look_up_origin(inventory: Inventory, on_error: Callable[[GridtuiError], None] | None) -> list[str]:
    """Return the origin from the list of places, and bring the list up to date.

    If the list has no entry for the inventory and gets none, the origin is the inventory's own paths.
    """
    paths = _resolve(inventory.sources)
    origin = paths
    had_list = os.path.exists(state_folder() / _FILE)
    try:
        place = _get_place(_read_places(), paths)
        if place:
            origin = place.origin

        # An empty or incomplete inventory says nothing about its fleet, and a pipe has no place.
        has_unreadable_files = bool(inventory.left_out)
        if not inventory.nodes or has_unreadable_files or is_missing(paths):
            return origin
        if place and not place.superseded and not place.notice and place.nodes == _hash_nodes(inventory):
            return origin  # the entry is up to date
        with _edit_places() as places:
            origin = _register(places, inventory).origin
    except GridtuiError as error:
        if on_error and had_list:
            on_error(error)
    return origin


def find_move(sources: Sequence[Path]) -> tuple[Path, ...]:
    """Return the sources to which an inventory has moved. Empty unless `sources` are missing and it is recognised."""
    if not is_missing(sources):
        return ()
    paths = _resolve(sources)
    try:
        places = _read_places()
        missing_place = _get_place(places, paths) or _read_old_place(paths)
        if missing_place:
            return _find_move_of_place(missing_place, places)
        return _find_move_by_names(paths)
    except StateError:
        return ()


def _find_move_of_place(missing_place: _Place, places: Sequence[_Place]) -> tuple[Path, ...]:
    """Return the sources to which the inventory of `missing_place` has moved, or (), and record the move in the list.

    The other places of its origin are tried first, from the newest to the oldest, and then the default place.
    """
    related = [place.paths for place in reversed(places) if place.origin == missing_place.origin and not place.gone]
    for candidate in (*related, _get_default()):
        is_related = candidate in related
        inventory = _try_load(candidate)
        if not inventory:
            if is_related:  # it has moved there, but is invalid or empty; the user needs to see that
                return tuple(Path(path) for path in candidate)
            continue

        is_similar = _is_similar(missing_place.nodes.items(), _hash_nodes(inventory).items())
        if not is_similar and not is_related:
            continue

        with _edit_places() as current_places:
            if not _get_place(current_places, missing_place.paths):  # an old place is not in the list yet
                current_places.append(missing_place)
            origin = _register(current_places, inventory).origin
        # Different nodes may be an edit or another fleet. `_register` decides: only an edit keeps the origin.
        if is_similar or origin == missing_place.origin:
            return inventory.sources
    return ()


def _find_move_by_names(paths: list[str]) -> tuple[Path, ...]:
    """Return the sources of the default place if the missing inventory at `paths` seems to have moved there, or ().

    This is for an inventory that has left only the names of the nodes that `gridtui check` remembers. Names alone are
    enough to go on checking, but not to inherit the state. So `paths` is recorded with the origin of the default place.
    """
    names = _read_checked_names(paths)
    inventory = _try_load(_get_default()) if names else None
    if not inventory or not _is_similar(names, inventory.nodes.keys()):
        return ()

    with _edit_places() as places:
        origin = _register(places, inventory).origin
        places.append(_Place(paths, origin, _hash_nodes(inventory), superseded=True))
    return inventory.sources


def is_missing(sources: Iterable[Path | str]) -> bool:
    """Whether any of the sources does not exist."""
    return not all(os.path.exists(source) for source in sources)


def is_same_inventory(sources: Sequence[Path], inventory: Inventory) -> bool:
    """Whether `sources` stand for this inventory. Raises StateError.

    They do if they are its own, an equal copy, or its earlier place after a move that the user was told about.
    """
    paths = _resolve(sources)
    if paths == _resolve(inventory.sources):
        return True

    place = _get_place(_read_places(), paths)
    if not place:
        return False
    origin = [str(path) for path in find_origin(inventory)]
    if place.origin != origin:
        return False

    if is_missing(paths):
        return place.notice == "moved"
    copy = _try_load(paths)
    return copy is not None and copy.nodes == inventory.nodes


def list_node_names(inventory: Inventory) -> set[str]:
    """Return the nodes whose state must be kept: the inventory's, and those of a copy that shares its state."""
    names = set(inventory.nodes)
    origin = [str(path) for path in find_origin(inventory)]
    with suppress(StateError):
        for place in _read_places():
            if place.origin == origin and not place.gone:
                names.update(place.nodes)
    return names


def find_differing_copy(inventory: Inventory) -> tuple[Path, ...]:
    """Return the sources to which the inventory was copied, if they have other nodes. Otherwise it is empty."""
    try:
        places = _read_places()
    except StateError:
        return ()
    own = _get_place(places, _resolve(inventory.sources))
    if not own or not own.superseded:
        return ()

    for place in places:
        if place.origin == own.origin and place.nodes != own.nodes and not place.gone:
            return tuple(Path(path) for path in place.paths)
    return ()


def claim_notice(sources: Sequence[Path], notice: str) -> bool:
    """Record that the user is told that `sources` have `moved` or were `copied`. False if they were told before."""
    with suppress(GridtuiError), _edit_places() as places:
        place = _get_place(places, _resolve(sources))
        if place:
            is_new = place.notice != notice
            place.notice = notice
            return is_new
    return True


def _register(places: list[_Place], inventory: Inventory) -> _Place:
    """Add the inventory's place to `places`, or update it there, and return it."""
    paths = _resolve(inventory.sources)
    nodes = _hash_nodes(inventory)
    place = _get_place(places, paths)
    if place and _is_replaced(places, place, inventory):
        place.paths = []  # the old fleet keeps its entry and its origin, but has no files any more
        place = None
    if not place:
        origin = _choose_origin(places, paths, nodes)
        place = _Place(paths, origin, nodes)
        places.append(place)
    place.nodes = nodes

    others = [other for other in places if other.origin == place.origin and other is not place]
    # A superseded place becomes the latest again if all others are gone, because the inventory has then moved back.
    is_latest_place = not place.superseded or all(other.gone for other in others)
    if is_latest_place:
        place.superseded = False
        place.notice = ""
        for other in others:
            other.superseded = True
    return place


def _choose_origin(places: list[_Place], paths: list[str], nodes: Mapping[str, str]) -> list[str]:
    """Return the origin for a new place: that of the place where its nodes were before, or else its own `paths`."""
    is_taken = any(other.origin == paths for other in places)
    if not is_taken and _has_state(paths):  # an earlier release has used these paths
        return paths

    previous = _find_previous(places, paths, nodes)
    if previous:
        return previous.origin
    if is_taken:  # another inventory's state is named after these paths, so a random one is added
        return [*paths, "/" + os.urandom(8).hex()]
    return paths


def _is_replaced(places: list[_Place], place: _Place, inventory: Inventory) -> bool:
    """Whether the `inventory` that is now at `place` is another fleet, rather than an edited version of the old one."""
    nodes = _hash_nodes(inventory)
    related = [other for other in places if other.origin == place.origin]  # including `place`
    if any(_is_similar(other.nodes.items(), nodes.items()) for other in related):
        return False
    if place.superseded:  # the old fleet has left this place, so different nodes are not an edit of it
        return True

    # The old fleet may have moved to the default place, and not have been used since.
    if not _get_place(places, _get_default()):
        default = _try_load(_get_default())
        if default and _is_similar(place.nodes.items(), _hash_nodes(default).items()):
            return True

    # If the old fleet still exists elsewhere, this copy may have served as a template for a new one.
    has_copy = any(other is not place and not other.gone for other in related)
    if has_copy:
        return place.nodes.items().isdisjoint(nodes.items())

    if inventory.dynamic:  # a script may return entirely different nodes each time
        return False
    # An edit keeps at least one name or one address.
    old_names_and_addresses = {*place.nodes, *place.nodes.values()}
    return old_names_and_addresses.isdisjoint([*nodes, *nodes.values()])


def _find_previous(places: list[_Place], paths: list[str], nodes: Mapping[str, str]) -> _Place | None:
    """Return the place from which these nodes were moved to `paths`, or copied to the default place, or None.

    If that is an old place, it is added to `places`.
    """
    old_places = list(_list_old_places(places))
    all_places = [*old_places, *places]
    # An origin is in use while its inventory is still at its latest place. Only the default place may inherit it then.
    origins_in_use = [place.origin for place in all_places if not place.gone and not place.superseded]

    candidates = []
    for place in reversed(all_places):  # newest first, because `max` takes the first of equals
        if not _is_similar(place.nodes.items(), nodes.items()):
            continue
        if place.origin not in origins_in_use or paths == _get_default():
            candidates.append(place)
    if not candidates:
        return None

    def rank(place: _Place) -> tuple[bool, int, bool]:
        """Prefer a place with state, then one with fewer different nodes, then one that is gone."""
        differences = place.nodes.items() ^ nodes.items()
        return _has_state(place.origin), -len(differences), place.gone

    best = max(candidates, key=rank)
    if best in old_places:
        places.append(best)
    return best


def _is_similar(before: AbstractSet[object], after: AbstractSet[object]) -> bool:
    """Whether at least half of all nodes are in both."""
    in_both = len(before & after)
    in_either = len(before | after)
    return in_either > 0 and 2 * in_both >= in_either


def _hash_nodes(inventory: Inventory) -> dict[str, str]:
    return {name: _hash_address(node.address, node.port) for name, node in inventory.nodes.items()}


def _hash_address(address: str, port: int | None) -> str:
    """Return a hash of an address and a port. It is too short to reveal the address, which may come from a vault."""
    text = ascii((address, port or 22))
    return hashlib.sha256(text.encode()).hexdigest()[:5]


def _resolve(sources: Iterable[Path | str]) -> list[str]:
    return [os.path.realpath(source) for source in sources]


def _get_default() -> list[str]:
    """Return the paths of the default place."""
    return _resolve([config_folder() / "inventory.yaml"])


def _try_load(paths: Sequence[str]) -> Inventory | None:
    """Load an inventory. Return None if it is missing, invalid or empty."""
    try:
        inventory = load([Path(path) for path in paths])
    except InventoryError, OSError:
        return None
    return inventory if inventory.nodes else None


# ---- the list of places ----


def _get_place(places: Iterable[_Place], paths: list[str]) -> _Place | None:
    """Return the place with exactly these paths, or None."""
    if not paths:  # they would match a place whose paths were taken
        return None
    for place in places:
        if place.paths == paths:
            return place
    return None


def _parse_place(entry: Mapping[str, Any]) -> _Place:
    """Convert an entry of the file into a place. Raises TypeError.

    The types are checked here, because a wrong one would otherwise make every `gridtui check` fail later.
    """
    place = _Place(**entry)
    are_paths = all(isinstance(path, str) for path in [*place.paths, *place.origin])
    if not are_paths or not isinstance(place.nodes, dict):
        raise TypeError("invalid place")
    if not all(isinstance(digest, str) for digest in place.nodes.values()):
        raise TypeError("invalid node")
    return place


def _read_places() -> list[_Place]:
    """Read the list of places, oldest first. Raises StateError."""
    path = state_folder() / _FILE
    document = store.read_json(path)
    if not document:
        return []
    try:
        return [_parse_place(entry) for entry in document["places"]]
    except KeyError, TypeError:
        raise StateError(f"{path} is damaged: invalid entry", hint="move it away") from None


@contextmanager
def _edit_places() -> Iterator[list[_Place]]:
    """Lock the list of places and yield it. If the caller changes it, it is written back."""
    with store.lock("inventories", timeout=5):
        places = _read_places()
        before = [replace(place) for place in places]  # copies
        yield places
        if places != before:
            _write_places(places, new_places=places[len(before) :])


def _write_places(places: Sequence[_Place], new_places: Sequence[_Place]) -> None:
    """Write the list of places, without the oldest of those that are gone. `new_places` were not in it before."""
    # A place that is gone must stay in the list if it is the latest one of an origin that has state. Otherwise another
    # inventory could take that origin.
    expendable = [place for place in places if place.gone and (place.superseded or not _has_state(place.origin))]
    forgotten = expendable[:-_MAX_GONE]  # all but the newest ones
    kept = [place for place in places if place not in forgotten]

    # `added` lists the places that this release has added. From it, the job queue learns which inventories an earlier
    # release may have used. Such a release drops this key when it writes the file.
    path = state_folder() / _FILE
    old_document = store.read_json(path) or {}
    added_paths = [*old_document.get("added", []), *(place.paths for place in new_places)]

    document = {
        "schema": 1,
        "places": [vars(place) for place in kept],  # each as a dictionary of its fields
        "added": [place.paths for place in kept if place.paths in added_paths],
    }
    store.write(path, json.dumps(document))  # not `write_json`, because paths need not be UTF-8


# ---- state of releases that had no such list ----


def _locate_recording(paths: Sequence[str]) -> Path:
    """Return the file with the history of an inventory with this origin. `identify` is a short hash of its words."""
    return state_folder() / "history" / f"{identify(paths)}.db"


def _locate_check(paths: Sequence[str]) -> Path:
    """Return the state file of `gridtui check` without a selection, for an inventory with this origin."""
    name = identify([*paths, "", ""])  # the two empty words are `--where` and `--exclude`
    return state_folder() / f"check-{name}.json"


def _has_state(paths: Sequence[str]) -> bool:
    """Whether a recording or the state of a check is named after these paths."""
    return os.path.exists(_locate_recording(paths)) or os.path.exists(_locate_check(paths))


def _read_checked_names(paths: Sequence[str]) -> set[str]:
    """Return the nodes that `gridtui check` remembers for an inventory with this origin."""
    document = store.read_json(_locate_check(paths))
    return set(document.get("nodes", ())) if isinstance(document, dict) else set()


def _read_old_place(paths: list[str]) -> _Place | None:
    """Return the place that a recording for these paths describes, or None if there is no recording."""
    _, nodes = _read_recording(_locate_recording(paths))
    return _Place(paths, paths, nodes) if nodes else None


def _list_old_places(places: Sequence[_Place]) -> Iterator[_Place]:
    """Yield the old places: one for each recording that belongs to none of `places`, if its paths can be found."""
    known_recordings = {_locate_recording(place.origin) for place in places}
    with suppress(OSError, RuntimeError):  # `Path.home` raises RuntimeError if the home directory is unknown
        recordings = set(state_folder().glob("history/*.db"))
        for recording in sorted(recordings - known_recordings):
            sources, nodes = _read_recording(recording)
            paths = _guess_paths(sources, recording)
            if paths is not None:
                yield _Place(paths, paths, nodes)


def _guess_paths(sources: Sequence[str], recording: Path) -> list[str] | None:
    """Return the absolute paths of a recording's sources, or None.

    A recording has its sources as they were typed, so the working directory has to be guessed. The recording's name
    is a hash of the absolute paths, which confirms a guess.
    """
    for folder in (Path(), Path.home(), *Path.home().glob("*")):
        paths = _resolve(folder / source for source in sources)
        if _locate_recording(paths) == recording:
            return paths
    return None


def _read_recording(file: Path) -> tuple[list[str], dict[str, str]]:
    """Return a recording's sources, and each node's `_hash_address` by name. Both are empty if it cannot be read."""
    from .._base.store.database import Database

    # `Database.view` opens the file read-only. It takes the steps that build the schema, but runs none and only counts
    # them. So placeholders will do.
    migrations = ["version 1", "version 2"]
    with suppress(StateError, ValueError), closing(Database.view(file, migrations)) as database:
        sources = database.value("SELECT value FROM about WHERE name = 'sources'") or ""
        rows = database.rows("SELECT name, body FROM nodes")
        bodies = {name: json.loads(body) for name, body in rows}
        nodes = {name: _hash_address(body.get("address", ""), body.get("port")) for name, body in bodies.items()}
        return sources.splitlines(), nodes
    return [], {}
