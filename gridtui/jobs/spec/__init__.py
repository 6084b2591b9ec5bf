"""Parse job descriptions (options, YAML, scripts) into a `Submission`.

PyYAML is imported only to read or write YAML.
"""

from __future__ import annotations

from pathlib import Path

from ..._base.compat import install_aliases
from .fields import FIELDS, IDLE, FieldShape, JobField
from .submission import Submission, build_idle, build_submission
from .yaml_writer import format_yaml

__all__ = [
    "FIELDS",
    "IDLE",
    "FieldShape",
    "JobField",
    "Submission",
    "build_idle",
    "build_submission",
    "format_yaml",
    "parse_yaml",
]


def parse_yaml(text: str, source: str, folder: Path | None = None) -> list[Submission]:
    """Parse a job file. Paths are relative to `folder`. Raises SpecError."""
    from . import document

    return document.parse_yaml(text, source, folder)


install_aliases(__name__)
