"""SQLite databases in the state directory, with migrations and readable errors.

WAL mode (a write-ahead log) with synchronous=FULL makes commits survive a power failure and lets readers run during
writes. File systems without shared memory use a rollback journal instead, where readers and writers block each other.
Calls are synchronous: a read takes about 5 µs, a commit one fsync(2). sqlite3 is imported lazily because `check` does
not need it.

The connection of a `Database` has `isolation_level=None`, so that Python begins no transaction by itself.
`PRAGMA user_version` is the number of migrations that a file has had.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import StateError
from . import files
from .filesystem import supports_wal

if TYPE_CHECKING:
    import sqlite3

BUSY_TIMEOUT = 10.0
"""Seconds to wait for another writer. Most writes take milliseconds; submitting 100,000 jobs takes a second."""
_WAL_LIMIT = 8 << 20
"""Bytes that the write-ahead log may occupy after a checkpoint."""

# Primary result codes (sqlite.org/rescode.html).
_SQLITE_PERM = 3
_SQLITE_BUSY = 5
_SQLITE_LOCKED = 6
_SQLITE_NOMEM = 7
_SQLITE_READONLY = 8
_SQLITE_IOERR = 10
_SQLITE_CORRUPT = 11
_SQLITE_FULL = 13
_SQLITE_CANTOPEN = 14
_SQLITE_PROTOCOL = 15
_SQLITE_TOOBIG = 18
_SQLITE_NOLFS = 22
_SQLITE_NOTADB = 26

_LOCKED = (_SQLITE_BUSY, _SQLITE_LOCKED, _SQLITE_PROTOCOL)
_DAMAGED = (_SQLITE_CORRUPT, _SQLITE_NOTADB)
_MESSAGES = {
    _SQLITE_PERM: ("cannot be used: permission denied", "check its owner (ls -l)"),
    **dict.fromkeys(_LOCKED, ("is locked by another process", "wait for it to end; `fuser` shows the process")),
    _SQLITE_NOMEM: ("cannot be used: out of memory", ""),
    _SQLITE_READONLY: ("cannot be written: it is read-only", "check the owner of the file and its directory (ls -ld)"),
    _SQLITE_IOERR: ("cannot be read or written", "the disk reports errors, or is full"),
    _SQLITE_FULL: ("cannot be written: the disk is full", "free some space there"),
    _SQLITE_CANTOPEN: ("cannot be opened", "check the owner of the file and its directory (ls -ld)"),
    _SQLITE_TOOBIG: ("cannot be written: value too large", ""),
    _SQLITE_NOLFS: ("cannot be written: too large for this file system", ""),
}
"""The message and the hint for each result code."""


class Database:
    """An open database. Not thread-safe.

    A `foreign` database is an untrusted file that `view` has opened. Its tables may have any columns.
    """

    def __init__(self, path: Path, connection: sqlite3.Connection, foreign: bool = False) -> None:
        self.path = path
        self._connection = connection
        self._foreign = foreign
        self._is_in_transaction = False
        self._timeout = BUSY_TIMEOUT

    @classmethod
    def open(
        cls,
        name: str,
        migrations: Sequence[str],
        folder: Path | None = None,
        *,
        replace_damaged: bool = False,
        timeout: float = BUSY_TIMEOUT,
    ) -> Database:
        """Open and migrate `name`.db in the state directory or `folder`, with mode 0600. Raises StateError.

        `migrations` are SQL scripts, applied once and in order; never change a released one. For expendable data,
        `replace_damaged` moves a damaged file to `name`.db.damaged and starts a new one. `timeout` is the seconds to
        wait for another writer.
        """
        path = (folder or files.ensure_state_dir()) / f"{name}.db"
        try:
            return cls._open(path, migrations, timeout)
        except StateError as error:
            if not (replace_damaged and is_damaged(error)):
                raise
        set_aside(path)
        return cls._open(path, migrations, timeout)

    @classmethod
    def view(cls, path: Path, migrations: Sequence[str]) -> Database:
        """Open an untrusted file read-only, without running any SQL that it contains. Raises StateError.

        Its cells may have any type. `migrations` are not applied; they only show whether the file is too new.
        """
        import sqlite3

        if not path.is_file():
            raise StateError(f"cannot open {path}: no such regular file")
        with _translate_errors(path):
            connection = sqlite3.connect(
                f"{path.resolve().as_uri()}?mode=ro",
                uri=True,
                timeout=BUSY_TIMEOUT,
                isolation_level=None,
                cached_statements=256,
            )
        database = cls(path, connection, foreign=True)
        try:
            with _translate_errors(path):
                for pragma in ("trusted_schema = OFF", "query_only = ON", "cell_size_check = ON"):
                    connection.execute(f"PRAGMA {pragma}")
            database._require_plain_tables()
            if database.value("PRAGMA user_version") > len(migrations):
                raise StateError(f"{path} was written by a newer gridtui", hint="upgrade gridtui")
        except BaseException:
            connection.close()
            raise
        return database

    @classmethod
    def memory(cls, migrations: Sequence[str]) -> Database:
        """Create an empty in-memory database."""
        import sqlite3

        database = cls(Path(":memory:"), sqlite3.connect(":memory:", isolation_level=None))
        database._migrate(migrations)
        return database

    @classmethod
    def _open(cls, path: Path, migrations: Sequence[str], timeout: float) -> Database:
        """Create the file if it is missing, then connect to it, configure it and migrate it."""
        import sqlite3

        _create_file(path)
        with _translate_errors(path):
            connection = sqlite3.connect(path, timeout=timeout, isolation_level=None, cached_statements=256)
        database = cls(path, connection)
        try:
            with _translate_errors(path):
                database._configure()
            database._migrate(migrations)
        except BaseException:
            connection.close()
            raise
        return database

    def _require_plain_tables(self) -> None:
        """Raise StateError if the file has views, triggers or virtual tables, which would run untrusted SQL."""
        for kind, _, sql in self.rows("SELECT type, name, sql FROM sqlite_master"):
            is_virtual = str(sql).upper().startswith("CREATE VIRTUAL")
            if kind not in ("table", "index") or is_virtual:
                raise StateError(f"cannot read {self.path}: views, triggers and virtual tables are not allowed")

    def _configure(self) -> None:
        """Choose the kind of journal that the file system supports, and make commits durable."""
        wal = supports_wal(self.path.parent)
        self._set_journal(wal)
        # A rollback journal commits by being deleted, and only EXTRA waits for that.
        synchronous = "FULL" if wal else "EXTRA"
        for pragma in ("foreign_keys = ON", f"synchronous = {synchronous}", f"journal_size_limit = {_WAL_LIMIT}"):
            self._connection.execute(f"PRAGMA {pragma}")

    def _set_journal(self, wal: bool) -> None:
        """Switch to a write-ahead log or to a rollback journal, and retry while another process uses the file."""
        # Changing the mode needs exclusive access and ignores the busy timeout.
        deadline = time.monotonic() + BUSY_TIMEOUT
        while True:
            try:
                if wal:
                    self._connection.execute("PRAGMA journal_mode = WAL")
                else:
                    self._use_rollback_journal()
                return
            except _sqlite_error() as error:
                is_in_use = _get_code(error) in (_SQLITE_BUSY, _SQLITE_LOCKED)
                if not is_in_use or time.monotonic() > deadline:
                    raise
                time.sleep(0.01)

    def _use_rollback_journal(self) -> None:
        """Switch the file to a rollback journal, which SQLite calls DELETE, through a second connection."""
        import sqlite3

        # Only an exclusive connection can read an existing log without shared memory (sqlite.org/wal.html, 8).
        with contextlib.closing(sqlite3.connect(self.path, timeout=0)) as exclusive:
            exclusive.executescript("PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = DELETE")

    def _migrate(self, migrations: Sequence[str]) -> None:
        """Apply the migrations that the file lacks. Its `user_version` counts those that it has."""
        if self.value("PRAGMA user_version") == len(migrations):
            return
        with self.write() as cursor:
            # Another process may have migrated in the meantime.
            version = cursor.execute("PRAGMA user_version").fetchone()[0]
            if version > len(migrations):
                raise StateError(
                    f"{self.path} was written by a newer gridtui", hint="upgrade gridtui, or move the file away"
                )
            for migration in migrations[version:]:
                for statement in _split_statements(migration):
                    cursor.execute(statement)
            cursor.execute(f"PRAGMA user_version = {len(migrations)}")

    def close(self) -> None:
        """Close the connection. Calling this again does nothing."""
        with contextlib.suppress(_sqlite_error()):
            self._connection.close()

    @contextlib.contextmanager
    def write(self) -> Iterator[sqlite3.Cursor]:
        """Run a write transaction that holds the write lock from the start.

        Transactions cannot be nested. A failure of SQLite rolls the transaction back and raises StateError.
        """
        with self._transaction("BEGIN IMMEDIATE") as cursor:
            yield cursor

    @contextlib.contextmanager
    def read(self) -> Iterator[sqlite3.Cursor]:
        """Run several reads on one snapshot. Raises StateError."""
        with self._transaction("BEGIN") as cursor:
            yield cursor

    @contextlib.contextmanager
    def _transaction(self, begin: str) -> Iterator[sqlite3.Cursor]:
        """Start a transaction with the statement `begin`. Commit it after the block, or roll it back on an error."""
        if self._is_in_transaction:
            raise RuntimeError("cannot nest transactions")
        with _translate_errors(self.path):
            cursor = self._connection.cursor()
            cursor.execute(begin)
            self._is_in_transaction = True
            try:
                yield cursor
                cursor.execute("COMMIT")
            except BaseException:
                # SQLite may already have rolled back, for example on a full disk.
                with contextlib.suppress(_sqlite_error()):
                    self._connection.execute("ROLLBACK")
                raise
            finally:
                self._is_in_transaction = False
                with contextlib.suppress(_sqlite_error()):
                    cursor.close()

    @contextlib.contextmanager
    def busy_timeout(self, seconds: float) -> Iterator[None]:
        """Temporarily shorten the wait for another writer. Raises StateError."""
        with _translate_errors(self.path):
            before = self._timeout
            self._timeout = min(before, seconds)
            self._connection.execute(f"PRAGMA busy_timeout = {1000 * self._timeout:.0f}")
            try:
                yield
            finally:
                self._timeout = before
                with contextlib.suppress(_sqlite_error()):
                    self._connection.execute(f"PRAGMA busy_timeout = {1000 * before:.0f}")

    def rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        """Return all rows of a query. Raises StateError."""
        with _translate_errors(self.path, self._foreign):
            return self._connection.execute(sql, parameters).fetchall()

    def value(self, sql: str, parameters: Sequence[Any] = ()) -> Any:
        """Return the first column of the first row, or None. Raises StateError."""
        with _translate_errors(self.path, self._foreign):
            row = self._connection.execute(sql, parameters).fetchone()
        return row[0] if row else None

    def copy_to(self, path: Path) -> None:
        """Replace the content of the database at `path` with this one's. Raises StateError.

        The other database may be open. This takes one transaction (sqlite.org/backup.html).
        """
        import sqlite3

        _create_file(path)
        with _translate_errors(path), contextlib.closing(sqlite3.connect(path, timeout=BUSY_TIMEOUT)) as target:
            self._connection.backup(target)

    def version(self) -> int:
        """Return a number that changes when another connection commits. Raises StateError."""
        return int(self.value("PRAGMA data_version"))


def set_aside(path: Path) -> Path:
    """Rename a damaged database and its companion files to `*.damaged`, and return the new path. Raises StateError.

    An older copy with that name is replaced.
    """
    aside = path.with_name(path.name + ".damaged")
    try:
        for ending in ("-wal", "-shm", "-journal", ""):  # SQLite's companion files, and last the database itself
            with contextlib.suppress(FileNotFoundError):
                os.replace(f"{path}{ending}", f"{aside}{ending}")
    except OSError as error:
        raise StateError(f"{path} cannot be moved aside: {error.strerror}") from error
    return aside


def is_damaged(error: StateError) -> bool:
    """Whether a damaged file caused the error."""
    return error.__cause__ is not None and _indicates_damage(error.__cause__)


def is_locked(error: StateError) -> bool:
    """Whether another process's lock caused the error."""
    return error.__cause__ is not None and _get_code(error.__cause__) in _LOCKED


def _indicates_damage(error: BaseException) -> bool:
    # Invalid UTF-8 is detected by Python, so it has no SQLite code.
    return _get_code(error) in _DAMAGED or isinstance(error, UnicodeError) or "Could not decode to UTF-8" in str(error)


def _create_file(path: Path) -> None:
    """Make sure that the file exists, is usable, and is private to its owner. Raises StateError."""
    try:
        # SQLite would take the mode from the umask, so create the file here. The -wal and -shm files inherit its mode.
        with contextlib.suppress(FileExistsError):
            os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))

        # Test the file without opening it. Closing it would release the locks of all connections in this process
        # (sqlite.org/howtocorrupt.html, 2.2), and the next process to exit would delete their log.
        info = os.lstat(path)
        is_usable = stat.S_ISREG(info.st_mode) and os.access(path, os.R_OK | os.W_OK)
        if not is_usable:
            # We expect this call to fail. Its OSError tells the user why the file is unusable.
            os.close(os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW))

        is_open_to_others = stat.S_IMODE(info.st_mode) & 0o077
        if is_open_to_others and info.st_uid == os.geteuid():
            os.chmod(path, 0o600)
    except OSError as error:
        raise StateError(
            f"{path} cannot be opened: {error.strerror}", hint="check the owner of the file and its directory (ls -ld)"
        ) from error


def _split_statements(script: str) -> Iterator[str]:
    """Split a script into statements; `executescript` would commit the open transaction."""
    import sqlite3

    statement = ""
    for line in script.splitlines(keepends=True):
        statement += line
        if sqlite3.complete_statement(statement):
            yield statement
            statement = ""
    assert not statement.strip(), f"a migration ends in the middle of a statement: {statement!r}"


def _sqlite_error() -> type[Exception]:
    """Return the base class of SQLite's errors. This is a function so that sqlite3 is imported only when needed."""
    import sqlite3

    return sqlite3.Error


def _get_code(error: BaseException) -> int:
    """Return the primary result code of an SQLite error, or 0 if the error has none."""
    extended_code = getattr(error, "sqlite_errorcode", None) or 0
    return extended_code & 0xFF  # the lowest byte of an extended code is the primary code


@contextlib.contextmanager
def _translate_errors(path: Path, foreign: bool = False) -> Iterator[None]:
    """Translate SQLite errors to StateError.

    Programming errors (invalid SQL, constraints) pass through. In a `foreign` file they count as damage, because its
    tables may have any columns.
    """
    try:
        yield
    except (_sqlite_error(), UnicodeError) as error:
        code = _get_code(error)
        explained = _MESSAGES.get(code)
        if _indicates_damage(error) or (foreign and explained is None):
            raise StateError(
                f"{path} is damaged: {error}", hint=f"move it away, or recover its data: sqlite3 {path.name} .recover"
            ) from error
        if explained is None:
            raise
        problem, hint = explained
        message = f"{path} {problem}"
        if code == _SQLITE_IOERR:  # our message for it is vague, so add SQLite's
            message += f": {error}"
        raise StateError(message, hint=hint) from error
