"""Tell the files of a venv or conda environment from the results beside them.

An environment works on no other machine, so its files are not delivered.
"""

from __future__ import annotations

import contextlib
import csv
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

_SKELETON = (
    *("pyvenv.cfg", "conda-meta", "CACHEDIR.TAG", ".gitignore", ".lock", "lib*/py*/site-packages"),
    *("bin/python", "bin/python[0-9]*", "bin/𝜋thon", "bin/pydoc.bat"),
    *("bin/activate", "bin/[Aa]ctivate.*", "bin/activate_this.py", "bin/deactivate.*"),
    "share/jupyter/kernels",
)
"""What venv, virtualenv, uv, conda and ipykernel create without listing it."""
_WORKSPACE = re.compile(rb"/gridtui/workspaces/[0-9a-f]{8}\.[0-9a-f]{8}/[0-9]+/root/")
_MAX_SCRIPT_BYTES = 1 << 16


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


def list_bound(environment: Path) -> Iterator[Path]:
    """Yield the scripts and settings that name the job's workspace, although no package has installed them.

    The node adapts them for each workspace (runner/environments.sh). As results, they would be sent to other workspaces
    as they are, and lead jobs there to this job's code.
    """
    for path in (*environment.glob("bin/*"), *environment.glob("etc/**/*")):
        if path.is_symlink() or not path.is_file():
            continue
        with contextlib.suppress(OSError), path.open("rb") as stream:
            text = stream.read(_MAX_SCRIPT_BYTES)
            if b"\0" not in text and _WORKSPACE.search(text):
                yield path
