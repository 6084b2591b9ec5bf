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
from .report import MASK, is_secret, mask_urls

_ASSIGNMENT = re.compile(r"""\b(?P<name>\w+)["']?[ \t]*[:=][ \t]*""")
"""What comes before a value in YAML, JSON or INI: `name: `, `"name": ` or `name=`."""
_HOST_VALUE = re.compile(r"""(?:[^\s'"\\]|\\.|'[^']*'|"(?:[^"\\]|\\.)*")+(?=\s+\w+=)""")
"""A value on a host's line in an INI file, if another `name=` follows it."""
_CONTEXT_LINES = 2
_WRITE_BITS = 0o222


@dataclass(frozen=True, slots=True)
class FilePatch:
    """The content of one file before and after a change. None stands for a file that does not exist."""

    path: Path
    before: bytes | None
    after: bytes | None

    def diff(self) -> Iterator[str]:
        """Yield the lines of a unified diff, with secrets masked."""
        old = _split_lines(self.before)
        new = _split_lines(self.after)
        shown_old = list(_mask_secrets(old))
        shown_new = list(_mask_secrets(new))

        # The unmasked lines are compared, so that a changed secret shows as a change.
        for hunk in difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(_CONTEXT_LINES):
            _kind, _old_start, _old_end, first_new_index, _new_end = hunk[0]
            yield f"@ line {first_new_index + 1}"
            for kind, old_start, old_end, new_start, new_end in hunk:
                if kind == "equal":
                    yield from (f"  {line}" for line in shown_old[old_start:old_end])
                else:
                    yield from (f"- {line}" for line in shown_old[old_start:old_end])
                    yield from (f"+ {line}" for line in shown_new[new_start:new_end])


@dataclass(frozen=True, slots=True)
class InventoryPatch:
    """One change to an inventory, which may affect several files."""

    description: str
    """Such as `add web3`."""
    files: tuple[FilePatch, ...]
    sources: tuple[Path, ...]
    """The inventory's sources after the change."""
    notes: tuple[str, ...] = ()
    """What the user should know before confirming it."""

    def reverse(self) -> InventoryPatch:
        """Return the patch that undoes this one."""
        files = tuple(FilePatch(file.path, before=file.after, after=file.before) for file in self.files)
        deleted = {file.path for file in files if file.after is None}
        sources = tuple(path for path in self.sources if path not in deleted)
        return InventoryPatch(f"undo: {self.description}", files, sources)

    def write(self, guard: GuardSettings) -> None:
        """Write the change. Raises InventoryError, or UsageError in read-only mode.

        All new contents are first written to temporary files. Only then, and only if no other program has changed
        a file, each file is replaced atomically.
        """
        guard.allow_changes()  # raises in read-only mode
        temporaries: dict[Path, str] = {}  # the temporary file with the new content, by the path of its file
        try:
            for file in self.files:
                _check_unchanged(file)
                _write_temporary(file, temporaries)
            for file in self.files:
                _check_unchanged(file)  # again, because fsync can take seconds
            for file in self.files:
                if file.after is None:
                    file.path.resolve().unlink()
                else:
                    os.replace(temporaries[file.path], file.path.resolve())
        except OSError as error:
            raise InventoryError(f"cannot be written: {error.strerror}", file=str(file.path)) from None
        finally:
            for temporary in temporaries.values():
                with contextlib.suppress(OSError):
                    os.unlink(temporary)


def _write_temporary(file: FilePatch, temporaries: dict[Path, str]) -> None:
    """Write a file's new content, if it has one, to a temporary file beside it.

    The temporary file is entered in `temporaries` at once, so that the caller can remove it after an error.
    """
    if file.after is None:
        return
    target = file.path.resolve()
    target.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(prefix=".gridtui-", dir=target.parent)
    temporaries[file.path] = temporary

    with open(descriptor, "wb") as stream:
        if file.before is not None:
            _copy_permissions(target, temporary)
        stream.write(file.after)
        stream.flush()
        os.fsync(descriptor)


def _check_unchanged(file: FilePatch) -> None:
    """Raise InventoryError if a file no longer has the content from which the patch was made."""
    current = file.path.read_bytes() if file.path.exists() else None
    if current != file.before:
        raise InventoryError("changed by another program", file=str(file.path), hint="nothing was written")


def _copy_permissions(target: Path, temporary: str) -> None:
    """Give `temporary` the owner and permissions of `target`. Raises InventoryError if it cannot replace `target`."""
    info = target.stat()
    # For root, `os.access` allows writing to a read-only file. So look at the mode too.
    if not os.access(target, os.W_OK) or not info.st_mode & _WRITE_BITS:
        raise InventoryError("cannot be written: the file is read-only", file=str(target))
    if info.st_nlink > 1:
        raise InventoryError("cannot be replaced without breaking its hard links", file=str(target))
    try:
        os.chown(temporary, info.st_uid, info.st_gid)
    except PermissionError:
        raise InventoryError("cannot be replaced without changing its owner", file=str(target)) from None
    shutil.copystat(target, temporary)  # includes ACLs


def _split_lines(data: bytes | None) -> list[str]:
    """Decode a file's content for display, without a byte order mark."""
    if data is None:
        return []
    return data.decode("utf-8-sig", "replace").splitlines()


def _mask_secrets(lines: list[str]) -> Iterator[str]:
    """Yield the lines with secret values masked. Such a value continues on the lines that are indented further."""
    secret_indent: int | None = None  # the indentation of the line on which the current secret began
    for line in lines:
        indent = len(line) - len(line.lstrip(" \t-"))  # the `-` of a YAML list counts as indentation
        if secret_indent is not None and not line.strip():
            yield line
        elif secret_indent is not None and indent > secret_indent:
            yield line[:indent] + MASK
        else:
            masked, has_secret = _mask_line(line, indent)
            secret_indent = indent if has_secret else None
            yield mask_urls(masked)


def _mask_line(line: str, indent: int) -> tuple[str, bool]:
    """Mask the secret values on a line that is indented by `indent`. Return the line, and whether it had any.

    A value counts as secret if its name suggests that, if it begins a text block of YAML (`name: |`), or if the line
    has a private key. For example, `web1 ansible_password=x ansible_port=22` keeps all but the `x`.
    """
    has_secret = False
    # Go from right to left, so that masking does not move the assignments that are still to come.
    for assignment in reversed(list(_ASSIGNMENT.finditer(line))):
        value_start = assignment.end()
        is_text_block = line[value_start:].startswith(("|", ">"))  # it may be a key or an encrypted value
        if not (is_secret(assignment["name"]) or is_text_block or "PRIVATE KEY-----" in line):
            continue

        # On a host's line in an INI file, other variables may follow. Elsewhere, the value is the rest of the line.
        follows_host_name = assignment.start() > indent  # it is not the first word on the line
        is_host_variable = follows_host_name and "=" in assignment[0]  # `name=`, and not `name:`
        value = _HOST_VALUE.match(line, value_start) if is_host_variable else None
        rest = line[value.end() :] if value else ""
        line = line[:value_start] + MASK + rest
        has_secret = True
    return line, has_secret
