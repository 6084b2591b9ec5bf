"""Fix the meaning of relative paths in job options, before the caller can change its working directory."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ..spec.parsers import make_absolute, parse_input

_ONE_PATH = ("project", "into", "log", "requirements")
_MANY_PATHS = ("inputs", "data", "secret_files")


def resolve_paths(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with absolute paths. Raises UsageError."""
    resolved = dict(options)
    if options.get("outputs") and not options.get("into") and not options.get("project"):
        # `into` is the local folder for the outputs. Its default is relative too, so it has to be resolved here.
        resolved["into"] = "job-{number}/{index}"
    for key, value in resolved.items():
        option = key.replace("-", "_")
        is_collection = isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping)
        if option in _MANY_PATHS and is_collection:
            resolved[key] = [_resolve_path(option, item) for item in value]
        elif option in _ONE_PATH or option in _MANY_PATHS:
            resolved[key] = _resolve_path(option, value)
    return resolved


def _resolve_path(option: str, value: Any) -> Any:
    """Return one value of an option as an absolute path. Anything but a relative path is returned unchanged."""
    if not isinstance(value, str | os.PathLike):
        return value  # lines of requirements, or a mistake that the parser of options reports
    text = os.fspath(value)
    if not text.strip() or os.path.isabs(text):
        return value
    if option == "inputs":  # `PATH` or `PATH:NAME`, where NAME is what the job calls the file
        job_input = parse_input(text, Path.cwd())
        return f"{job_input.path}:{job_input.name}"
    return str(make_absolute(text, Path.cwd()))
