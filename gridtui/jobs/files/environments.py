"""Tell the files of a venv or conda environment from the results beside them.

An environment works on no other machine, so its files are not delivered.
"""

from __future__ import annotations

import contextlib
import csv
import json
import os
from collections.abc import Iterator
from pathlib import Path

_SKELETON = (
    *("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG", ".gitignore", ".lock", "lib*/py*/site-packages"),
    *("bin/python", "bin/python[0-9]*", "bin/𝜋thon", "bin/pydoc.bat"),
    *("bin/activate", "bin/[Aa]ctivate.*", "bin/activate_this.py", "bin/deactivate.*"),
)
"""What venv, virtualenv, uv and conda create without listing it."""


def list_installed(environment: Path) -> Iterator[Path]:
    """Yield the files and directories that an installer has created. The paths are untrusted: only compare them."""
    for pattern in _SKELETON:
        yield from environment.glob(pattern)
    # venv creates `lib64` as a link to `lib`.
    if (environment / "lib64").is_symlink():
        yield environment / "lib64"

    # pip lists a package's files in the first column of RECORD, relative to site-packages (PEP 376).
    for record in environment.glob("lib*/py*/site-packages/*.dist-info/RECORD"):
        site_packages = record.parents[1]
        with contextlib.suppress(OSError, ValueError, csv.Error), record.open(encoding="utf-8") as stream:
            for row in csv.reader(stream):
                if row and row[0].startswith("../"):  # `_SKELETON` already covers site-packages itself
                    yield Path(os.path.normpath(site_packages / row[0]))

    # conda lists them in one JSON file per package.
    for record in environment.glob("conda-meta/*.json"):
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError, RecursionError):
            for name in json.loads(record.read_bytes())["files"]:
                yield environment / name
