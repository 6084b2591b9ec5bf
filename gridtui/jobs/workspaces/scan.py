"""Decide which files of a project go to its workspace. reader.py then reads those that have changed.

A workspace is the project's lasting directory on a node. It gets the sources, which are the files that are not ignored
(staging/ignore.py). It also gets the products, which are the files that earlier jobs have created and delivered to the
project. A data set is a path given to `--data`, which is sent apart from the project.

A scan becomes a snapshot (staging/snapshots.py), which may keep a copy of each content. A digest is the SHA-256 of a
content. Names are relative to the project's root. Times are in nanoseconds. The functions block.

The project's record (record.py) has two documents. `state` has the times of the last scan and the last delivery. In
`delivered`, `files` has the ctime and the `Origin` of each delivered file, and `links` the links that only nodes have.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ...errors import InputError
from ...model import clean
from ...settings import state_folder
from ..model import PROJECT_INPUT, Input, Spec, get_checkout
from ..staging import scanner
from ..staging.databases import list_database
from ..staging.ignore import find_excluded, is_local_only, walk_project
from ..staging.model import INCOMPLETE_SUFFIX, InputDirectory, InputFile, InputSymlink, is_set_aside
from ..staging.secret_files import SecretFiles, resolve_folders
from . import git
from .reader import Destination, FileReader, FileTree, ProjectReader
from .record import FOLDER_CTIME, Origin, ProjectRecord

MAX_PRODUCT_BYTES = 1 << 30
"""Ignored products beyond this size are not sent to a node that lacks them."""
_MAX_FILL_WITH_PRODUCTS = 0.9
"""Products may fill a snapshot to this part of its limit on entries. The rest is for what is added after them."""
_MAX_NAMED = 100
_MAX_SCANS = 4
_INSTANT = 0.2
"""Seconds. Files that grow during a longer reading may be edits, and not only logs."""
CLUTTER = re.compile(
    r"(?:^|/)(?:\.DS_Store|\.idea|\.vscode|\.\w+_cache|\.hypothesis|\.ipynb_checkpoints"
    r"|[^/]*(?:\.egg-info|\.py[co]|\.sw[op]|~))$"
)
"""What editors and linters leave. No program misses it."""


class ProjectSource(NamedTuple):
    """The parts of a specification that determine its snapshot."""

    root: str
    folder: str
    """Where the job starts, relative to the root."""
    inputs: tuple[Input, ...]
    data: tuple[str, ...]
    secret_files: tuple[str, ...]
    is_fresh: bool
    is_copied: bool
    """Whether the snapshot keeps copies of the files."""
    left_out: frozenset[str] = frozenset()
    """The names of files that the snapshot must not have, whatever the rules say (../updates.py)."""

    @classmethod
    def of(cls, spec: Spec) -> ProjectSource:
        checkout = get_checkout(spec)
        return cls(
            root=checkout.root,
            folder=checkout.folder,
            inputs=tuple(item for item in spec.inputs if item.name != PROJECT_INPUT),
            data=spec.data,
            secret_files=spec.secret_files,
            is_fresh=spec.fresh,
            is_copied=not spec.late_inputs,
        )


@dataclass(slots=True)
class ProjectScan:
    """The result of scanning a project."""

    tree: FileTree
    data: dict[str, FileTree]
    """The data sets, by their paths. In its tree, each set has the name `data`."""
    notes: dict[str, Any]
    """What the snapshot stores besides files.

    `time` is that of the scan, and `generation` increases with each `--fresh`. `ignored` has the names of files
    that stay here, and `optional` those of the products without which a job may start: large ignored ones, and those
    in `excluded`. `.gridtuiignore` has excluded these, so they are never sent, but stay in a workspace that has them.
    `outside` has the links to folders outside the project, whose files stay here too.
    `rescanned` says that the project has changed while it was first read, and `unsteady` has the names of some files
    that were still changing at the last try.
    """
    may_be_mixed: bool = False
    """Whether the project has changed during the scan, so that the files may be of two states."""
    grown: frozenset[str] = frozenset()
    """The names of the files that have grown during the scan."""
    touched: frozenset[str] = frozenset()
    """Those of all files that have changed during the scan, in any way."""


class _FolderGoneError(InputError):
    """A folder was removed or replaced while the scan was in it."""


def scan_project(
    source: ProjectSource,
    read: FileReader,
    list_stored: Callable[[], Collection[str]],
    destination: Destination | None = None,
) -> ProjectScan:
    """Return the files that a project's job gets. `list_stored` returns the digests that have a copy already.

    If the project changes meanwhile, as when git switches the branch, it is scanned again. That reads only what has
    changed. Call it with the lock `scan` of the project's record. Raises InputError or StateError.
    """
    scan: ProjectScan | None = None
    has_changed = False
    for scans_left in reversed(range(_MAX_SCANS)):
        previous = scan
        try:
            scan = _scan_once(source, read, list_stored(), destination, is_first=previous is None)
        except _FolderGoneError:
            if not scans_left:
                raise
            has_changed = True
            continue

        differences = _list_differences(previous, scan) if previous else []
        edited = previous.touched.union(differences) - scan.grown if previous else ()  # logs are still growing
        has_changed = has_changed or bool(edited)
        if has_changed:
            scan.notes["rescanned"] = True
        is_confirmed = previous is not None and not differences
        if is_confirmed or not scan.may_be_mixed:
            return scan
        if not scans_left:
            own_names = [name for name in differences if not _is_in_git(name)]
            scan.notes["unsteady"] = (own_names or differences)[:_MAX_NAMED]
    assert scan
    return scan


def _list_differences(earlier: ProjectScan, later: ProjectScan) -> list[str]:
    """Return the names that are not the same in two scans."""
    old = earlier.tree.entries
    new = later.tree.entries
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def _scan_once(
    source: ProjectSource, read: FileReader, stored: Collection[str], destination: Destination | None, is_first: bool
) -> ProjectScan:
    """List the project's files, and read those that have changed. The arguments are as in `scan_project`."""
    record = ProjectRecord(source.root)
    now = time.time_ns()
    if source.is_fresh and is_first:
        # A node empties its workspace when it sees a new generation. That is the time in seconds, but always rises.
        with record.edit() as state:
            state["generation"] = max(now // 10**9, state.get("generation", 0) + 1)
        # Forget the earlier products, so that they are no longer sent.
        with record.edit("delivered") as delivered:
            delivered.clear()

    state = record.read()
    delivered = record.read("delivered")
    last_exchange = max(state.get("scanned", 0), state.get("delivered", 0))
    delivered_ctimes = {f"{source.root}/{name}": ctime for name, (ctime, _) in delivered.get("files", {}).items()}
    reader = ProjectReader(record, read, last_exchange, delivered_ctimes)
    if destination and reader.lacks_many_copies(stored):
        destination.prepare()

    try:
        start_folder = os.path.join(source.root, source.folder)
        names_at_start = _list_names(start_folder)
        scan = _Scanner(source, reader, record).run(delivered)
        scan.may_be_mixed = _list_names(start_folder) != names_at_start or _has_changed_folder(source, scan, reader)
        listed_at = time.monotonic()
        reader.complete([scan.tree, *scan.data.values()], stored, destination)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise _FolderGoneError(scanner.translate_error(error, source.root).message) from None
    except OSError as error:
        raise scanner.translate_error(error, source.root) from None

    may_have_edits = is_first and reader.grown and time.monotonic() - listed_at > _INSTANT
    if reader.changed or may_have_edits:
        scan.may_be_mixed = True
    scan.grown = frozenset(os.path.relpath(path, source.root) for path in reader.grown)
    scan.touched = scan.grown.union(os.path.relpath(path, source.root) for path in reader.changed)
    reader.save()
    scan.notes |= {"time": now, "generation": state.get("generation", 0)}
    return scan


def _is_in_git(name: str) -> bool:
    """Whether a name belongs to a small `.git` (git.py), and so is not the user's file of that name."""
    return ".git" in name.split("/")


def _list_names(folder: str) -> set[str]:
    """Return the names in a folder, without gridtui's own files."""
    return {name for name in os.listdir(folder) if not name.startswith(".gridtui-")}


def _has_changed_folder(source: ProjectSource, scan: ProjectScan, reader: ProjectReader) -> bool:
    """Whether a name has come or gone in one of the scanned folders since the scan began.

    The job's own folder does not count, because gridtui puts a file there to test whether a node sees it.
    """
    folders = [name for name, entry in scan.tree.entries.items() if isinstance(entry, InputDirectory)]
    for name in ("", *folders):
        if name == source.folder or _is_in_git(name):
            continue
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # its parent shows that, or it is an input
            if reader.is_recent(os.lstat(f"{source.root}/{name}")):
                return True
    return False


class _Scanner:
    """Collects the entries of one project's snapshot. Call `run` once."""

    def __init__(self, source: ProjectSource, reader: ProjectReader, record: ProjectRecord) -> None:
        self._source = source
        self._root = source.root
        self._reader = reader
        self._record = record
        self._tree = FileTree()
        self._entries = self._tree.entries
        self._ignored: list[str] = []
        """The names that git ignores."""
        self._excluded: set[str] = set()
        """The names of the products that `.gridtuiignore` excludes, unless they are inputs."""
        self._secrets = set(map(os.path.realpath, source.secret_files))
        """The secret files of this job."""
        self._all_secrets = SecretFiles()
        """All secret files that gridtui remembers. A file of an earlier job is sent only if an input names it."""
        self._withheld: set[str] = set()
        """The paths that never go along as a part of the project."""
        for path in (*source.data, *source.secret_files, str(state_folder())):
            # If the path is a link, withhold both the link and its target. `resolve_folders` does not follow it.
            self._withheld.add(resolve_folders(path))
            self._withheld.add(resolve_folders(os.path.realpath(path)))

    def run(self, delivered: Mapping[str, Any]) -> ProjectScan:
        """Scan the project. `delivered` is the document of that name in its record."""
        source = self._source
        self._add_sources(self._root)
        # An ignored folder goes along if the command starts in it.
        if source.folder and (source.folder not in self._entries or self._is_ignored(source.folder)):
            self._add_parents(f"{source.folder}/")  # with the slash, the folder itself counts as a parent
            self._add_sources(f"{self._root}/{source.folder}")

        optional = self._add_products(self._list_products(delivered.get("files", {})))
        self._add_node_links(delivered.get("links", {}))
        self._add_journals()
        self._add_inputs()
        for name in source.left_out:
            self._entries.pop(name, None)
            self._excluded.discard(name)
        self._add_repositories()
        if len(self._entries) > scanner.MAX_ENTRIES:
            raise scanner.make_size_error()

        data = {path: self._add_tree(FileTree(), Input(path, name="data"), is_copied=False) for path in source.data}
        ignored = self._settle_ignored()
        excluded = sorted(self._excluded)
        notes = {"optional": optional + excluded, "excluded": excluded, "ignored": ignored}
        notes["outside"] = self._list_outside_folders()
        return ProjectScan(self._tree, data, notes)

    def _list_products(self, delivered_files: Mapping[str, tuple[int, str]]) -> list[str]:
        """Return the names that jobs have created. A link that the user has put in place of such a folder is none."""
        names = []
        for name, (ctime, origin) in delivered_files.items():
            is_users_link = ctime == FOLDER_CTIME and os.path.islink(f"{self._root}/{name}")
            if origin != Origin.SOURCE and not is_users_link:
                names.append(name)
        return names

    def _list_outside_folders(self) -> list[str]:
        """Return the names of the links to folders outside the project. Only such links keep an absolute target."""
        links = [entry for entry in self._entries.values() if isinstance(entry, InputSymlink)]
        names = [link.name for link in links if os.path.isabs(link.target)]
        return sorted(name for name in names if os.path.isdir(f"{self._root}/{name}"))[:_MAX_NAMED]

    def _add_node_links(self, targets: Mapping[str, str]) -> None:
        """Add the links that jobs have made and that only nodes have, if their places here are still free."""
        for name, target in targets.items():
            path = f"{self._root}/{name}"
            is_free = not os.path.lexists(path) and os.path.isdir(os.path.dirname(path))
            if is_free and self._add_parents(name):
                self._entries[name] = InputSymlink(name, target)

    def _add_repositories(self) -> None:
        """Add a small `.git` (git.py) to the root, and to each folder that is a repository here.

        A folder is skipped if its real `.git` is among the entries.
        """
        prefixes = [f"{name}/" for name, entry in self._entries.items() if isinstance(entry, InputDirectory)]
        for prefix in ("", *prefixes):
            if f"{prefix}.git" in self._entries:
                continue
            top = f"{self._root}/{prefix}"
            # In a submodule or a worktree, .git is a file.
            if os.path.isfile(f"{top}.git") or os.path.exists(f"{top}.git/HEAD"):
                self._add_repository(top.rstrip("/"), prefix)

    def _add_repository(self, top: str, prefix: str) -> None:
        """Add a small `.git` for the repository at the path `top`. `prefix` is its name with a slash, or empty."""
        secrets = [os.path.relpath(path, top) for path in self._all_secrets if path.startswith(f"{top}/")]
        # This builds the small `.git` on this machine, without the secret files. It is None if git is not usable here.
        small_git = git.prepare(
            top, prefix, sent=self._entries, record=self._record, secrets=secrets, secret_names=self._all_secrets.names
        )
        if small_git:
            self._add_tree(self._tree, Input(str(small_git), f"{prefix}.git"), self._source.is_copied)

    def _is_ignored(self, name: str) -> bool:
        """Whether git ignores this name or one of its parents."""
        return any(f"{name}/".startswith(f"{other}/") for other in self._ignored)

    def _add_sources(self, top: str) -> None:
        """Add all below the path `top` that is neither ignored nor secret, and note what git ignores."""
        name_start = len(self._root) + 1  # where the name begins in a path
        is_copied = self._source.is_copied

        def on_ignored(path: str) -> None:
            self._ignored.append(path[name_start:])

        for _, entry in walk_project(top, on_ignored, self._withheld):
            if self._all_secrets.has_entry(entry):
                continue
            name = entry.path[name_start:]
            if entry.is_symlink() or entry.is_dir():
                self._add(name, is_copied)
            else:  # the usual case, which needs fewer checks
                self._add_file(entry.path, name, is_copied)
            if len(self._entries) > scanner.MAX_ENTRIES:
                raise scanner.make_size_error()

    def _add(self, name: str, is_copied: bool) -> None:
        """Add one link, directory or file, if it still exists. A directory is added without its contents."""
        path = f"{self._root}/{name}"
        with contextlib.suppress(FileNotFoundError):
            mode = os.lstat(path).st_mode
            # `describe_link` returns None for a link to a file outside the project. That file is then added below.
            link = scanner.describe_link(self._root, name) if stat.S_ISLNK(mode) else None
            if link:
                self._entries[name] = link
            elif stat.S_ISDIR(mode):
                self._entries[name] = InputDirectory(name, mode & 0o777 | stat.S_IRWXU)
            elif os.path.isfile(path) and not self._is_secret(path):
                self._add_file(path, name, is_copied)

    def _is_secret(self, path: str) -> bool:
        return os.path.realpath(path) in self._secrets or self._all_secrets.has_path(path)

    def _add_file(self, path: str, name: str, is_copied: bool) -> None:
        try:  # noqa: SIM105 - this runs for each file
            self._entries[name] = self._describe_file(self._tree, is_copied, path, name)
        except FileNotFoundError:  # an editor's temporary file
            pass

    def _add_parents(self, name: str) -> bool:
        """Add the missing parent directories of a name. Returns False if one of them goes along as a file or link."""
        parent = name.rpartition("/")[0]
        if not parent:
            return True
        if parent not in self._entries and self._add_parents(parent):
            self._entries[parent] = InputDirectory(parent, 0o755)
        return isinstance(self._entries.get(parent), InputDirectory)

    def _add_products(self, names: Iterable[str]) -> list[str]:
        """Add the products that are ignored, the smallest folders first.

        Returns the folders and files beyond `MAX_PRODUCT_BYTES`. They are optional: a job may start without them.
        """
        groups, sizes = self._group_products(names)
        self._excluded = find_excluded(self._root, itertools.chain.from_iterable(groups.values()))
        optional = []
        total_bytes = 0
        for top in sorted(groups, key=lambda top: sizes[top]):
            if len(self._entries) + len(groups[top]) > scanner.MAX_ENTRIES * _MAX_FILL_WITH_PRODUCTS:
                continue  # too many files: they stay here, and `_settle_ignored` lists them for the user
            total_bytes += sizes[top]
            is_optional = total_bytes > MAX_PRODUCT_BYTES
            if is_optional:
                optional.append(top)
            for name in groups[top]:
                is_needed = not is_optional and name not in self._excluded
                if self._add_parents(name):
                    self._add(name, is_copied=self._source.is_copied and is_needed)
        return optional

    def _group_products(self, names: Iterable[str]) -> tuple[dict[str, list[str]], dict[str, int]]:
        """Group the products that are not among the entries by their topmost ignored folder.

        Returns the names and the bytes of each group. Products that no longer exist are removed from the record.
        """
        groups = defaultdict[str, list[str]](list)
        sizes = defaultdict[str, int](int)
        gone = []
        withheld_prefixes = tuple(f"{path}/" for path in self._withheld)
        for name in sorted(names):
            path = f"{self._root}/{name}"
            if name in self._entries or f"{path}/".startswith(withheld_prefixes):
                continue
            if INCOMPLETE_SUFFIX in name:  # a checkpoint that a job may have been writing when it was stopped
                continue
            top = self._find_topmost_missing(name)
            try:
                sizes[top] += os.lstat(path).st_size
                groups[top].append(name)
            except OSError:
                gone.append(name)

        if gone:
            self._forget_products(gone)
        return groups, sizes

    def _find_topmost_missing(self, name: str) -> str:
        """Return the topmost folder of a name that is not among the entries, or else the name itself.

        For `src/build/lib/a.o`, that is `src/build` if `src` is among the entries and `src/build` is ignored.
        """
        while True:
            parent = name.rpartition("/")[0]
            if not parent or parent in self._entries:
                return name
            name = parent

    def _forget_products(self, names: Iterable[str]) -> None:
        """Remove products from the record, unless a job has just delivered them again."""
        with self._record.edit("delivered") as delivered:
            for name in names:
                if not os.path.lexists(f"{self._root}/{name}"):
                    delivered["files"].pop(name, None)

    def _add_journals(self) -> None:
        """Add the ignored journals of the SQLite databases that go along.

        Without them, rows would be missing or half written.
        """
        for name in self._ignored:
            if name.endswith(("-wal", "-journal")) and name not in self._entries:
                database_files = list_database(Path(self._root), name)
                if database_files and database_files[0] in self._entries:  # the first is the database itself
                    self._add(name, self._source.is_copied)

    def _add_inputs(self) -> None:
        """Add the job's own inputs to its folder. They replace the project's files of the same names."""
        for item in self._source.inputs:
            name = os.path.join(self._source.folder, item.name)
            # Remove a file or link where the input needs a directory.
            for parent in map(str, Path(name).parents):
                if not isinstance(self._entries.get(parent), InputDirectory):
                    self._entries.pop(parent, None)
            # Remove the contents of a directory that a file replaces.
            if isinstance(self._entries.get(name), InputDirectory) and not os.path.isdir(item.path):
                for inside in [other for other in self._entries if other.startswith(f"{name}/")]:
                    del self._entries[inside]
            self._add_parents(name)
            self._add_tree(self._tree, replace(item, name=name), self._source.is_copied)

    def _add_tree(self, tree: FileTree, item: Input, is_copied: bool) -> FileTree:
        """Add a file, or a directory with all its contents, to a tree. Returns that tree.

        New entries replace those of the same name, except that a directory that is there already keeps its mode.
        """
        for entry, _ in scanner.scan_input(item, partial(self._describe_file, tree, is_copied)):
            existing = tree.entries.get(entry.name)
            is_known_directory = isinstance(entry, InputDirectory) and isinstance(existing, InputDirectory)
            if not is_known_directory:
                tree.entries[entry.name] = entry
            if tree is self._tree:
                self._excluded.discard(entry.name)
            if len(tree.entries) > scanner.MAX_ENTRIES:
                raise scanner.make_size_error()
        return tree

    def _describe_file(self, tree: FileTree, is_copied: bool, path: str, name: str) -> InputFile:
        """Return a file's entry, and note its path in the tree. Raises InputError for a secret."""
        if path in self._secrets:
            raise InputError(f"cannot send {clean(path, 200)}: it has the secrets", hint="move it out of the input")
        entry = self._reader.look_up(path, name)
        tree.origins[name] = path, is_copied
        return entry

    def _settle_ignored(self) -> list[str]:
        """Add the empty ignored folders, and return the ignored names that the job lacks, to tell the user.

        A folder is listed, with a final slash, if it has files and none of them is sent. The names that are most likely
        to be data come first.
        """
        names = []
        for name in self._ignored:
            path = f"{self._root}/{name}"
            if CLUTTER.search(name) or name == self._source.folder or self._all_secrets.has_path(path):
                continue
            is_folder = os.path.isdir(path) and not os.path.islink(path)
            if not is_folder:
                if name not in self._entries:
                    names.append(name)
            elif name in self._entries:  # a part of it goes along, such as the products
                names += itertools.islice(self._list_unsent(name), _MAX_NAMED)
            elif self._has_files(name):
                names.append(f"{name}/")
            elif self._add_parents(name):
                self._add(name, is_copied=False)  # it has no files, but a job may write its results there

        # Hidden names come last, and folders before files.
        names.sort(key=lambda name: (name.startswith("."), not name.endswith("/"), name))
        return names[:_MAX_NAMED]

    def _list_unsent(self, folder: str) -> Iterator[str]:
        """Yield the names of what stays here of a folder that is sent in part. Those of folders end with a slash."""
        for name, is_folder in self._list_usable(folder):
            is_sent = name in self._entries
            if is_folder and is_sent:
                yield from self._list_unsent(name)
            elif is_sent or CLUTTER.search(name):
                continue
            elif not is_folder:
                yield name
            elif self._has_files(name):
                yield f"{name}/"

    def _has_files(self, folder: str) -> bool:
        """Whether there is any file below a folder that a job could use."""
        return any(not is_folder or self._has_files(name) for name, is_folder in self._list_usable(folder))

    def _list_usable(self, folder: str) -> Iterator[tuple[str, bool]]:
        """Yield each name in a folder that a job could use, and whether it is a folder. Errors are ignored."""
        with contextlib.suppress(OSError), os.scandir(f"{self._root}/{folder}") as scan:
            for entry in scan:
                # Skip `.git`, byte code, environments, the files that gridtui has set aside, data sets and secrets.
                if is_local_only(entry) or is_set_aside(entry.name) or entry.path in self._withheld:
                    continue
                yield f"{folder}/{entry.name}", entry.is_dir(follow_symlinks=False)
