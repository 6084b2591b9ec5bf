"""Decide which files of a project go to its workspace, and read those that have changed. The functions block."""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ...errors import InputError
from ...model import clean
from ...settings import state_folder
from ..model import PROJECT_INPUT, Input, Spec, get_checkout
from ..staging import scanner
from ..staging.databases import list_database
from ..staging.ignore import is_local_only, walk_project
from ..staging.model import INCOMPLETE_SUFFIX, InputDirectory, InputEntry, InputFile, InputSymlink, is_set_aside
from ..staging.secret_files import SecretFiles
from . import git
from .record import Origin, ProjectRecord

MAX_PRODUCT_BYTES = 1 << 30
"""Ignored products beyond this size are not sent to a node that lacks them."""
_MAX_NAMED = 100
CLUTTER = re.compile(
    r"(?:^|/)(?:\.DS_Store|\.idea|\.vscode|\.\w+_cache|\.hypothesis|\.ipynb_checkpoints|[^/]*(?:\.egg-info|\.py[co]|\.sw[op]|~))$"
)
"""What editors and linters leave. No program misses it."""

FileReader = Callable[[str, bool], tuple[str, os.stat_result]]
"""Like `DigestFunction`. The second argument asks for a copy."""


class ProjectSource(NamedTuple):
    """The parts of a specification that determine its snapshot."""

    root: str
    folder: str
    inputs: tuple[Input, ...]
    data: tuple[str, ...]
    secret_files: tuple[str, ...]
    is_fresh: bool
    is_copied: bool

    @classmethod
    def of(cls, spec: Spec) -> ProjectSource:
        inputs = tuple(item for item in spec.inputs if item.name != PROJECT_INPUT)
        return cls(
            get_checkout(spec).root,
            get_checkout(spec).folder,
            inputs,
            spec.data,
            spec.secret_files,
            spec.fresh,
            not spec.late_inputs,
        )


@dataclass(slots=True)
class FileTree:
    entries: dict[str, InputEntry] = field(default_factory=dict)
    uncopied: dict[str, str] = field(default_factory=dict)
    """The path of each digest that has no copy."""


@dataclass(slots=True)
class ProjectScan:
    """Names are relative to the project's root."""

    tree: FileTree
    data: dict[str, FileTree]
    """By the path of each set. Its own name is `data`."""
    notes: dict[str, Any]
    """`time`; `generation`; `optional`, the names of large ignored products; `ignored`, those of files that stay here."""


def scan_project(source: ProjectSource, read: FileReader, stored: Collection[str]) -> ProjectScan:
    """`stored` has the digests that have a copy. Call it with the record's lock `scan`. Raises InputError or StateError."""
    record = ProjectRecord(source.root)
    now = time.time_ns()
    if source.is_fresh:
        with record.edit() as state:
            state["generation"] = max(now // 10**9, state.get("generation", 0) + 1)
        with record.edit("delivered") as delivered:
            delivered.clear()
    state = record.read()
    delivered = record.read("delivered")
    reader = _CachingReader(record, read, stored, max(state.get("scanned", 0), state.get("delivered", 0)))
    reader.delivered = {f"{source.root}/{name}": row[0] for name, row in delivered.get("files", {}).items()}
    try:
        scan = _Scanner(source, reader, record).run(delivered)
    except OSError as error:
        raise scanner.translate_error(error, source.root) from None
    reader.save()
    scan.notes |= {"time": now, "generation": state.get("generation", 0)}
    return scan


class _CachingReader:
    """Reads a file only if its status has changed since the last scan."""

    def __init__(self, record: ProjectRecord, read: FileReader, stored: Collection[str], newest: int) -> None:
        """Nothing that a job has built from earlier contents is newer than `newest`."""
        self._record = record
        self._read = read
        self._stored = stored
        self._newest = newest
        self._known: dict[str, list[Any]] = record.read_digests()
        self._seen: dict[str, list[Any]] = {}
        self._is_changed = False
        self.delivered: Mapping[str, int] = {}

    def read(self, path: str, name: str, is_copied: bool) -> InputFile:
        info = os.stat(path)
        known = self._known.get(path)
        status = [info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns]
        is_copied = is_copied and info.st_size <= scanner.MAX_COPY_BYTES
        if not known or known[0] != status or (is_copied and known[1] not in self._stored):
            began = time.time_ns()
            digest, info = self._read(path, is_copied)
            status = [info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns]
            mtime = max(0, info.st_mtime_ns)
            if known and known[1] == digest and known[0][2] == info.st_mtime_ns:
                mtime = known[2]
            elif known and known[1] != digest and mtime <= self._newest and self.delivered.get(path) != status[3]:
                mtime = max(mtime, info.st_ctime_ns)  # as after `mv old.c main.c`, which make would not notice
            if began - info.st_ctime_ns < (5 * 10**7 if info.st_ctime_ns % 10**9 else 2 * 10**9):
                status[0] = 0  # a second write within the same tick of the file clock would go unnoticed
            known = [status, digest, mtime]
            self._is_changed = True
        self._seen[path] = known
        return InputFile(name, info.st_mode & 0o777 | 0o400, known[1], info.st_size, known[2])

    def save(self) -> None:
        """Also keeps the files of other options, such as a data set."""
        if self._is_changed:
            others = {path: self._known[path] for path in self._known.keys() - self._seen.keys()}
            files = {path: row for path, row in others.items() if os.path.exists(path)} | self._seen
            self._record.write_digests(files)


class _Scanner:
    def __init__(self, source: ProjectSource, reader: _CachingReader, record: ProjectRecord) -> None:
        self._source = source
        self._root = source.root
        self._reader = reader
        self._record = record
        self._tree = FileTree()
        self._entries = self._tree.entries
        self._ignored: list[str] = []
        self._secrets = set(map(os.path.realpath, source.secret_files))
        self._all_secrets = SecretFiles()
        """Also those of earlier jobs, which go along only as an input of their own."""
        withheld = (
            form
            for path in (*source.data, *source.secret_files, str(state_folder()))
            for form in (path, os.path.realpath(path))
        )
        self._withheld = {
            os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path)) for path in withheld
        }

    def run(self, delivered: Mapping[str, Any]) -> ProjectScan:
        source = self._source
        self._add_sources(self._root)
        if source.folder and (source.folder not in self._entries or self._is_ignored(source.folder)):
            self._add_parents(f"{source.folder}/")  # an ignored folder goes along if the command starts in it
            self._add_sources(f"{self._root}/{source.folder}")
        products = [name for name, row in delivered.get("files", {}).items() if row[1] != Origin.SOURCE]
        optional = self._add_products(products)
        for name, target in delivered.get("links", {}).items():
            is_free = not os.path.lexists(path := f"{self._root}/{name}") and os.path.isdir(os.path.dirname(path))
            if is_free and self._add_parents(name):
                self._entries[name] = InputSymlink(name, target)
        self._add_journals()
        self._add_inputs()
        for prefix in ("", *(f"{name}/" for name, entry in self._entries.items() if isinstance(entry, InputDirectory))):
            top = f"{self._root}/{prefix}"
            if f"{prefix}.git" not in self._entries and (
                os.path.isfile(f"{top}.git") or os.path.exists(f"{top}.git/HEAD")
            ):
                self._add_repository(top.rstrip("/"), prefix)
        if len(self._entries) > scanner.MAX_ENTRIES:
            raise scanner.make_size_error()
        data = {path: self._add_tree(FileTree(), Input(path, "data"), False) for path in source.data}
        return ProjectScan(self._tree, data, {"optional": optional, "ignored": self._list_ignored()})

    def _add_repository(self, top: str, prefix: str) -> None:
        secrets = [os.path.relpath(path, top) for path in self._all_secrets if path.startswith(f"{top}/")]
        directory = git.prepare(top, prefix, self._entries, self._record, secrets, self._all_secrets.names)
        if directory:
            self._add_tree(self._tree, Input(str(directory), f"{prefix}.git"), self._source.is_copied)

    def _is_ignored(self, name: str) -> bool:
        return any(f"{name}/".startswith(f"{other}/") for other in self._ignored)

    def _add_sources(self, top: str) -> None:
        start = len(self._root) + 1
        is_copied = self._source.is_copied
        for _, entry in walk_project(top, lambda path: self._ignored.append(path[start:]), self._withheld):
            if self._all_secrets.has_entry(entry):
                continue
            if entry.is_symlink() or entry.is_dir():
                self._add(entry.path[start:], is_copied)
            else:
                self._add_file(entry.path, entry.path[start:], is_copied)
            if len(self._entries) > scanner.MAX_ENTRIES:
                raise scanner.make_size_error()

    def _add(self, name: str, is_copied: bool) -> None:
        path = f"{self._root}/{name}"
        with contextlib.suppress(FileNotFoundError):
            mode = os.lstat(path).st_mode
            if stat.S_ISLNK(mode) and (link := scanner.describe_link(self._root, name)):
                self._entries[name] = link
            elif stat.S_ISDIR(mode):
                self._entries[name] = InputDirectory(name, mode & 0o777 | 0o700)
            elif os.path.isfile(path) and not self._is_secret(path):
                self._add_file(path, name, is_copied)

    def _is_secret(self, path: str) -> bool:
        return os.path.realpath(path) in self._secrets or self._all_secrets.has_path(path)

    def _add_file(self, path: str, name: str, is_copied: bool) -> None:
        try:  # noqa: SIM105 - this runs for each file
            self._entries[name] = self._read_file(self._tree, is_copied, path, name)
        except FileNotFoundError:  # an editor's temporary file
            pass

    def _add_parents(self, name: str) -> bool:
        """Return False if one of them goes along as a file or link."""
        parent = name.rpartition("/")[0]
        if parent and parent not in self._entries and self._add_parents(parent):
            self._entries[parent] = InputDirectory(parent, 0o755)
        return not parent or isinstance(self._entries.get(parent), InputDirectory)

    def _add_products(self, names: Iterable[str]) -> list[str]:
        """Add those that are ignored, and return the folders and files of them that are too large to be sent in any case."""
        groups = defaultdict[str, list[str]](list)
        sizes = defaultdict[str, int](int)
        gone = []
        withheld = tuple(f"{path}/" for path in self._withheld)
        for name in sorted(names):
            if name in self._entries or INCOMPLETE_SUFFIX in name or f"{self._root}/{name}/".startswith(withheld):
                continue
            top = name
            while (parent := top.rpartition("/")[0]) and parent not in self._entries:
                top = parent
            try:
                sizes[top] += os.lstat(f"{self._root}/{name}").st_size
                groups[top].append(name)
            except OSError:
                gone.append(name)
        if gone:
            with self._record.edit("delivered") as delivered:
                for name in gone:
                    if not os.path.lexists(f"{self._root}/{name}"):
                        delivered["files"].pop(name, None)
        optional = []
        total = 0
        for top in sorted(groups, key=sizes.__getitem__):
            if len(self._entries) + len(groups[top]) > scanner.MAX_ENTRIES * 0.9:
                continue  # they are named with the ignored files
            total = total + sizes[top]
            if total > MAX_PRODUCT_BYTES:
                optional.append(top)
            for name in filter(self._add_parents, groups[top]):
                self._add(name, self._source.is_copied and total <= MAX_PRODUCT_BYTES)
        return optional

    def _add_journals(self) -> None:
        """Add the ignored journals of the SQLite databases that go along. Without them, rows would be missing or half written."""
        for name in self._ignored:
            if name.endswith(("-wal", "-journal")) and name not in self._entries:
                parts = list_database(Path(self._root), name)
                if parts and parts[0] in self._entries:
                    self._add(name, self._source.is_copied)

    def _add_inputs(self) -> None:
        """They replace the project's files."""
        for item in self._source.inputs:
            name = os.path.join(self._source.folder, item.name)
            for parent in map(str, Path(name).parents):
                if not isinstance(self._entries.get(parent), InputDirectory):
                    self._entries.pop(parent, None)
            if isinstance(self._entries.get(name), InputDirectory) and not os.path.isdir(item.path):
                for inside in [other for other in self._entries if other.startswith(f"{name}/")]:
                    del self._entries[inside]
            self._add_parents(name)
            self._add_tree(self._tree, replace(item, name=name), self._source.is_copied)

    def _add_tree(self, tree: FileTree, item: Input, is_copied: bool) -> FileTree:
        for entry, _ in scanner.scan_input(item, partial(self._read_file, tree, is_copied)):
            if not (isinstance(entry, InputDirectory) and isinstance(tree.entries.get(entry.name), InputDirectory)):
                tree.entries[entry.name] = entry
            if len(tree.entries) > scanner.MAX_ENTRIES:
                raise scanner.make_size_error()
        return tree

    def _read_file(self, tree: FileTree, is_copied: bool, path: str, name: str) -> InputFile:
        if path in self._secrets:
            raise InputError(f"cannot send {clean(path, 200)}: it has the secrets", hint="move it out of the input")
        entry = self._reader.read(path, name, is_copied)
        if not is_copied or entry.size > scanner.MAX_COPY_BYTES:
            tree.uncopied[entry.digest] = path
        return entry

    def _list_ignored(self) -> list[str]:
        """Return the ignored files and folders with something that stays here, the likeliest data first."""
        names = []
        for name in self._ignored:
            path = f"{self._root}/{name}"
            if CLUTTER.search(name) or name == self._source.folder or self._all_secrets.has_path(path):
                continue
            if not os.path.isdir(path) or os.path.islink(path):
                names += [name] * (name not in self._entries)
            elif any(inside not in self._entries for inside in self._list_files(name)):
                names.append(f"{name}/")
            elif self._add_parents(name) and name not in self._entries:
                self._add(name, False)  # an empty folder, for results
        return sorted(names, key=lambda name: (name.startswith("."), not name.endswith("/"), name))[:_MAX_NAMED]

    def _list_files(self, name: str) -> Iterator[str]:
        with contextlib.suppress(OSError), os.scandir(f"{self._root}/{name}") as scan:
            for entry in scan:
                if not (is_local_only(entry) or is_set_aside(entry.name)) and entry.path not in self._withheld:
                    is_directory = entry.is_dir(follow_symlinks=False)
                    yield from self._list_files(f"{name}/{entry.name}") if is_directory else [f"{name}/{entry.name}"]
