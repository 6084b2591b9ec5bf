"""Build submissions from the texts of a form, with the parsers and checks of the command line."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...errors import SpecError, UsageError
from . import document, parsers
from .arrays import format_indices
from .fields import FIELDS, FieldShape, JobField
from .submission import Submission, build_submission, find_mistakes, store_value

_OPTIONS = {field.flag: field for field in FIELDS.values()} | {"-w": FIELDS["where"]}


def parse_form(texts: Mapping[str, str], folder: Path, on_warning: Callable[[str], None]) -> list[Submission]:
    """Build submissions from the text fields of a form. Blocks. Raises GridtuiError.

    The keys of `texts` are `command`, `options` (as on the command line), `file` (a job file), and those of `FIELDS`.
    Empty texts are ignored. Paths are relative to `folder`. Only a job file can give more than one submission.
    `on_warning` is told of probable mistakes.
    """
    given = {key: text for key, text in texts.items() if text.strip()}
    if "file" in given:
        return _read_file(given, folder, on_warning)
    command = given.pop("command", "")
    values: dict[str, Any] = {}
    for key, text in given.items():
        try:
            _store_text(values, key, text, folder)
        except UsageError as error:
            raise UsageError(f"{key}: {error.message}", hint=error.hint) from None
    if not command:
        raise UsageError("a job needs a command or a job file")
    values.setdefault("name", parsers.suggest_command_name(command))
    submission = build_submission(command, values, folder)
    for mistake in find_mistakes(submission.spec, folder):
        on_warning(mistake)
    return [submission]


def parse_keywords(command: str, defaults: Mapping[str, object], keywords: Mapping[str, object]) -> Submission:
    """Parse Python keywords, which are the fields of a job file with `_` for `-`. Raises UsageError.

    `keywords` override `defaults`, except those that are None. `array` may also be a collection of indices.
    """
    from .document import parse_yaml

    def encode(value: object) -> object:
        """Convert what JSON does not know, such as a set or a `Path`."""
        if isinstance(value, Iterable) and not isinstance(value, bytes):
            return list(value)
        return str(value)

    fields = {"run": command, **defaults}
    fields |= {key.replace("_", "-"): value for key, value in keywords.items() if value is not None}
    indices = fields.get("array")
    if isinstance(indices, Iterable) and not isinstance(indices, str):
        fields["array"] = format_indices(list(indices))
    try:
        # JSON is valid YAML, so the job file parser provides validation and hints.
        text = json.dumps(fields, default=encode, ensure_ascii=False)
        [submission] = parse_yaml(text, source="options", folder=Path.cwd())
    except SpecError as error:
        raise UsageError(error.message, hint=error.hint) from None
    return submission


def _store_text(values: dict[str, Any], key: str, text: str, folder: Path) -> None:
    """Parse the text of the form's field `key` into the values for `build_submission`. Raises UsageError."""
    for field, word in _split_text(key, text):
        is_already_set = field.value in values  # `field.value` is the field's key in `values`
        if field.shape is FieldShape.ONE and is_already_set:
            raise UsageError(f"`{field.key}` is given twice")
        store_value(values, field, word, folder)


def _split_text(key: str, text: str) -> Iterator[tuple[JobField, str]]:
    """Split the text of the form's field `key`, and yield each unparsed value with the job field that it sets.

    A field that takes one value gets the whole text. For the others, each word is a value. The text of `options` is a
    command line, such as `--cpus 4 --hold`.
    """
    if key != "options" and FIELDS[key].shape is FieldShape.ONE:
        yield FIELDS[key], text
        return
    try:
        words = iter(shlex.split(text))
    except ValueError as error:
        raise UsageError(str(error).lower()) from None
    for word in words:
        if key == "options":
            yield _parse_option(word, words)
        else:
            yield FIELDS[key], word


def _parse_option(word: str, following: Iterator[str]) -> tuple[JobField, str]:
    """Return the field and the value of an option such as `--cpus=4`. Without `=`, take the value from `following`."""
    flag, equals, attached = word.partition("=")
    field = _OPTIONS.get(flag)
    if field is None:
        if flag.startswith(("--each", "--grid", "--idle")):
            raise UsageError(f"cannot use {parsers.quote_input(flag)} here", hint="set it in a job file")
        raise UsageError(f"unknown option {parsers.quote_input(flag)}", hint="see `gridtui job submit --help`")
    if field.shape is FieldShape.FLAG:
        if equals:
            raise UsageError(f"{flag} takes no value")
        return field, ""
    value = attached if equals else next(following, None)
    if value is None:
        raise UsageError(f"{flag} needs a value", hint=f"{flag} {field.metavar}")
    return field, value


def _read_file(given: Mapping[str, str], folder: Path, on_warning: Callable[[str], None]) -> list[Submission]:
    """Read the job file that the form's field `file` names. `given` has the form's texts that are not empty.

    The only other field that may be set is `where`, which further restricts the nodes of each job.
    """
    others = [key for key in given if key not in ("file", "where")]
    if others:
        raise UsageError(f"cannot combine `{others[0]}` with a job file", hint="set it in the file")
    path = parsers.make_absolute(given["file"], folder)
    if not os.path.isfile(path):  # reading a pipe or the terminal would never end
        raise UsageError(f"cannot find job file {parsers.quote_input(given['file'])}")
    submissions = document.read_yaml(path, on_warning)
    if "where" not in given:
        return submissions
    where = FIELDS["where"].read(given["where"], folder)
    return [_restrict_nodes(submission, where) for submission in submissions]


def _restrict_nodes(submission: Submission, where: str) -> Submission:
    """Return a submission that runs only on those of its nodes that also match the selection `where`."""
    spec = submission.spec
    combined = f"({spec.where}) & ({where})" if spec.where else where
    return replace(submission, spec=replace(spec, where=combined))
