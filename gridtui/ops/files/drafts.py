"""Drafts: the local copies of files on nodes that the user edits.

A draft is `edits/FILE_KEY-BASE_HASH-RANDOM/NAME` in the state directory. It stays until it is saved or discarded, so it
survives a crash. These functions block, and raise StateError.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import tempfile
import weakref
from pathlib import Path

from ..._base.store import files
from . import model
from .model import FileContent, short_hash


class Draft:
    """A draft that this process has locked, so that other dashboards leave it alone.

    `base` is the hash of the content that the edit started from.
    """

    def __init__(self, path: Path) -> None:
        """Lock the draft. Raises BlockingIOError if another dashboard has it."""
        self.path = path
        self.base = path.parent.name.split("-")[1]  # from FILE_KEY-BASE_HASH-RANDOM
        lock = os.open(path.parent, os.O_RDONLY)
        self.release = weakref.finalize(self, os.close, lock)
        """Call this to unlock the draft, and to keep it for later."""
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.release()
            raise
        except OSError:
            pass  # NFS cannot lock directories

    def read(self) -> bytes:
        """Return the content, with at most one byte more than can be saved."""
        with files.translate_errors(self.path, "be read"), self.path.open("rb") as file:
            return file.read(model.PART_SIZE + 1)

    def has_edits(self) -> bool:
        return self.base != short_hash(self.read())

    def discard(self) -> None:
        """Delete the draft, and its directory unless that has more than the editor's plain backup, `NAME~`.

        Other files stay, because the editor may have put unsaved text there.
        """
        with files.translate_errors(self.path, "be deleted"):
            self.path.unlink(missing_ok=True)
            if all(other.name == f"{self.path.name}~" for other in self.path.parent.iterdir()):
                shutil.rmtree(self.path.parent)
        self.release()


def open_draft(content: FileContent) -> Draft:
    """Return an earlier draft of this file, or else create one from `content`.

    A draft that another dashboard has locked is left alone.
    """
    root = files.ensure_state_dir() / "edits"
    # `ascii` escapes the surrogates of a path that is not UTF-8, on which `encode` would fail.
    file_key = short_hash(ascii((content.node, content.path)).encode())
    # Keep the end of the name, because editors choose the syntax by it. Replace special characters, which some editors
    # interpret, and a name that has only dots.
    name = re.sub(r"[^A-Za-z0-9._-]|^\.*$", "_", content.entry.name[-100:])
    with files.translate_errors(root, "be written"):
        root.mkdir(mode=0o700, exist_ok=True)
        for path in root.glob(f"{file_key}-*-*/{name}"):
            try:
                draft = Draft(path)
            except BlockingIOError:
                continue
            is_current = draft.base == short_hash(content.data)
            if is_current or draft.has_edits():
                return draft
            draft.discard()  # an unedited copy of an older version

        directory = tempfile.mkdtemp(prefix=f"{file_key}-{short_hash(content.data)}-", dir=root)
        draft = Draft(Path(directory, name))
    files.write(draft.path, content.data)
    return draft
