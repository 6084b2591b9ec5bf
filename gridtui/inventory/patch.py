"""A prepared change to inventory files: show it as a diff, write it, and reverse it."""

from __future__ import annotations

import contextlib
import difflib
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..errors import InventoryError
from ..settings import GuardSettings
from .report import MASK, is_secret

_ASSIGNMENT = re.compile(r"""\b(\w+)["']?[ \t]*[:=][ \t]*""")
_HOST_VALUE = re.compile(r"""(?:[^\s'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+(?=\s+\w+=)""")


@dataclass(frozen=True, slots=True)
class FilePatch:
    """None stands for a file that does not exist."""

    path: Path
    before: bytes | None
    after: bytes | None

    def diff(self) -> Iterator[str]:
        """Yield the hunks of a unified diff, with secrets masked."""
        old, new = ((data or b"").decode("utf-8-sig", "replace").splitlines() for data in (self.before, self.after))
        shown_old = list(_mask_secrets(old))
        shown_new = list(_mask_secrets(new))
        for hunk in difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(2):
            yield f"@ line {hunk[0][3] + 1}"
            for kind, start, end, new_start, new_end in hunk:
                yield from (f"{' ' if kind == 'equal' else '-'} {line}" for line in shown_old[start:end])
                yield from (f"+ {line}" for line in shown_new[new_start:new_end] if kind != "equal")


@dataclass(frozen=True, slots=True)
class InventoryPatch:
    description: str
    """Such as `add web3`."""
    files: tuple[FilePatch, ...]
    sources: tuple[Path, ...]
    """The inventory's sources after the change."""
    notes: tuple[str, ...] = ()

    def reverse(self) -> InventoryPatch:
        files = tuple(FilePatch(file.path, file.after, file.before) for file in self.files)
        deleted = {file.path for file in files if file.after is None}
        return InventoryPatch(
            f"undo: {self.description}", files, tuple(path for path in self.sources if path not in deleted)
        )

    def write(self, guard: GuardSettings) -> None:
        """Replace each file atomically, once all are prepared and still unchanged. Raises InventoryError or UsageError."""
        guard.allow_changes()
        staged: dict[Path, str] = {}
        try:
            for file in self.files:
                _check_unchanged(file)
                if file.after is not None:
                    target = file.path.resolve()
                    target.parent.mkdir(parents=True, exist_ok=True)
                    handle, staged[file.path] = tempfile.mkstemp(prefix=".gridtui-", dir=target.parent)
                    with open(handle, "wb") as stream:
                        if file.before is not None:
                            _copy_permissions(target, staged[file.path])
                        stream.write(file.after)
                        stream.flush()
                        os.fsync(handle)
            for file in self.files:
                _check_unchanged(file)  # again, because fsync can take seconds
            for file in self.files:
                if file.after is None:
                    file.path.resolve().unlink()
                else:
                    os.replace(staged[file.path], file.path.resolve())
        except OSError as error:
            raise InventoryError(f"cannot be written: {error.strerror}", file=str(file.path)) from None
        finally:
            for temporary in staged.values():
                with contextlib.suppress(OSError):
                    os.unlink(temporary)


def _check_unchanged(file: FilePatch) -> None:
    if (file.path.read_bytes() if file.path.exists() else None) != file.before:
        raise InventoryError("changed by another program", file=str(file.path), hint="nothing was written")


def _copy_permissions(target: Path, temporary: str) -> None:
    info = target.stat()
    if not os.access(target, os.W_OK) or not info.st_mode & 0o222:
        raise InventoryError("cannot be written: the file is read-only", file=str(target))
    if info.st_nlink > 1:
        raise InventoryError("cannot be replaced without breaking its hard links", file=str(target))
    try:
        os.chown(temporary, info.st_uid, info.st_gid)
    except PermissionError:
        raise InventoryError("cannot be replaced without changing its owner", file=str(target)) from None
    shutil.copystat(target, temporary)  # includes ACLs


def _mask_secrets(lines: list[str]) -> Iterator[str]:
    secret_indent: int | None = None
    for line in lines:
        indent = len(line) - len(line.lstrip(" \t-"))
        if secret_indent is not None and (indent > secret_indent or not line.strip()):  # the value continues
            yield line[:indent] + MASK if line.strip() else line
            continue
        secret_indent = None
        for match in reversed(list(_ASSIGNMENT.finditer(line))):
            if is_secret(match[1]) or line[match.end() :].startswith(("|", ">")) or "PRIVATE KEY-----" in line:
                value = _HOST_VALUE.match(line, match.end()) if match.start() > indent and "=" in match[0] else None
                line = line[: match.end()] + MASK + (line[value.end() :] if value else "")
                secret_indent = indent
        yield line
