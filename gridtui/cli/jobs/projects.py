"""What `gridtui run` says about a project's files, and the standard input that it adds to them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import select
import shlex
import shutil
import stat
import sys
import termios
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ..._base.store import files
from ...errors import GridtuiError, InputError, UsageError
from ...jobs.model import STDIN_INPUT, Input, Spec, get_checkout, uses_workspace
from ...model import clean, size
from .. import output

if TYPE_CHECKING:
    from ...jobs.queue import Queue

_LARGE_BYTES, _LARGE_FILES = 100 << 20, 10_000
"""Above either, the size of a new project is stated."""
_MAX_STDIN_BYTES = 256 << 20
_MAX_NAMES = 8


def find_root(folder: str) -> str:
    """Return the repository that contains a folder, unless that is the home."""
    from ...jobs.staging.ignore import find_repository, is_sent

    top = find_repository(Path(folder).resolve())
    return str(top) if top and is_sent(str(top)) else ""


def store_stdin(days: float, queue: Queue) -> Input:
    """Read all of it. The file stays until its job has ended, and at least `days`, for a retry. Raises GridtuiError."""
    if sys.stdin.isatty():
        output.note("reading from the terminal; press Ctrl-D to finish")
    content = sys.stdin.buffer.read(_MAX_STDIN_BYTES + 1)
    if len(content) > _MAX_STDIN_BYTES:
        raise UsageError(f"standard input exceeds {_MAX_STDIN_BYTES >> 20} MB", hint="save it, and use --data FILE")
    directory = files.ensure_state_dir() / "jobs" / "stdin"
    with files.translate_errors(directory, "be written"), contextlib.suppress(FileNotFoundError):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        oldest = time.time() - max(1, days) * 86400
        expired = [path for path in directory.iterdir() if path.stat().st_mtime < oldest]
        if expired:
            specs = [queue.spec(submission.number) for submission in queue.active_submissions()]
            needed = {item.path for spec in specs for item in spec.inputs}
            for path in expired:
                if str(path) not in needed:
                    path.unlink()
    files.write(path := directory / secrets.token_hex(8), content)
    return Input(str(path), STDIN_INPUT)


def warn_of_stdin() -> None:
    with contextlib.suppress(OSError, ValueError):
        if _may_have_input():
            output.warning("the job gets no standard input; fix: --stdin, or </dev/null if it needs none")


def _may_have_input() -> bool:
    """Whether standard input has data, or may still get some. It reads nothing: the input may belong to a loop around this command."""
    given = os.fstat(0)
    if stat.S_ISREG(given.st_mode):
        return given.st_size > 0
    if not (stat.S_ISFIFO(given.st_mode) or stat.S_ISSOCK(given.st_mode)):
        return False
    is_readable = bool(select.select([0], [], [], 0)[0])  # with data, or at its end
    return not is_readable or any(fcntl.ioctl(0, termios.FIONREAD, bytes(4)))


def describe_folder(spec: Spec) -> None:
    """Say what goes along, if that may surprise."""
    from ..._base.store.filesystem import network_type
    from ...jobs.staging.ignore import find_repository, is_sent, walk_project
    from ...jobs.staging.scanner import MAX_ENTRIES
    from ...jobs.workspaces.record import ProjectRecord

    if not is_sent(spec.project):
        output.note(clean(f"not sending {spec.project}: change to a project's folder, or use --input"))
        return
    if not shutil.which("git") and find_repository(Path(spec.project)):
        output.warning("git is not installed, so its tracked files and its global ignore file are not considered")
    root = get_checkout(spec).root or os.path.realpath(spec.project)
    sizes = Counter[str]()
    count = 0
    if network_type(Path(root)) or ProjectRecord(root).read().get("scanned"):
        return
    with contextlib.suppress(OSError):  # the submission reports it
        for name, entry in walk_project(root, withheld=spec.data):
            count = count + 1
            if count > MAX_ENTRIES:
                hint = "list some in .gridtuiignore" + ", or send only this folder with --project ." * uses_workspace(
                    spec
                )
                raise UsageError(f"{clean(root, 200)} has more than {MAX_ENTRIES:,} files", hint=hint)
            sizes[name.partition("/")[0]] += entry.stat().st_size if entry.is_file() else 0
    if sizes.total() > _LARGE_BYTES or count > _LARGE_FILES:
        ((name, largest),) = sizes.most_common(1)
        output.note(
            f"sending up to {size(sizes.total())} in {count:,} files, of which {size(largest)} in {clean(name, 60)};"
            " .gridtuiignore excludes files"
        )


def warn_of_git(spec: Spec) -> None:
    """Say why a submitted job has no commit, if git has failed."""
    from ...jobs.staging.ignore import is_sent
    from ...jobs.workspaces.git import describe_commit

    if get_checkout(spec).commit or not spec.project or not is_sent(spec.project):
        return
    try:
        describe_commit(spec.project)
    except InputError as error:
        output.warning(f"the job's commit is not recorded: {error.message}")


def warn_of_paths(spec: Spec, items: Sequence[str]) -> None:
    """Warn at submission of absolute paths into the project. A workspace's job does that in its log, where the node is known."""
    warning = _describe_paths(spec, items)
    if warning:
        output.warning(warning)


def warn_of_current_folder(spec: Spec, items: Sequence[str]) -> None:
    """Warn of an absolute path into the current folder, for a job without a project."""
    try:
        folder = os.getcwd()
    except OSError:  # it was deleted
        return
    warning = _describe_paths(replace(spec, project=folder), items)
    if warning:
        output.warning(f"{warning}, and add --project .")


def _describe_paths(spec: Spec, items: Sequence[str]) -> str:
    from ..._base.store.filesystem import network_type
    from ...jobs.staging.ignore import is_sent
    from ...jobs.workspaces.paths import MAX_PATHS, describe_project_paths

    if not spec.project or not is_sent(spec.project) or network_type(Path(spec.project)):
        return ""
    return describe_project_paths(spec, items[:MAX_PATHS])


def report_withheld(spec: Spec, *, is_repeated: bool = False) -> None:
    """Say which files of a submitted job stay here."""
    from ...jobs.workspaces.ignored import describe_ignored

    for describe in (describe_ignored, describe_secret_files):
        text = describe(spec, is_repeated=is_repeated)
        if text:
            output.note(text)


def describe_secret_files(spec: Spec, *, is_repeated: bool = False) -> str:
    """Name the files that a job lacks because an earlier one got them as `--secret-file`: each once, or all again."""
    from ...jobs.staging import secret_files

    try:
        known = secret_files.SecretFiles()
        paths = [path for path in secret_files.list_withheld(spec) if is_repeated or not known.is_announced(path)]
        if not paths:
            return ""
        secret_files.mark_announced(paths)
    except GridtuiError as error:
        return output.format_error(error)
    names = [os.path.relpath(path) for path in paths]
    listed = ", ".join(names[:_MAX_NAMES])
    return clean(f"files of an earlier --secret-file stay here: {listed}; {_suggest_input(spec, paths[0])}", 1000)


def _suggest_input(spec: Spec, path: str) -> str:
    """Say how to give a file to a job, at its place in the project if an input can have that name."""
    name = os.path.relpath(path, os.path.realpath(spec.project)) if spec.project else os.path.basename(path)
    word = os.path.relpath(path)
    if name.startswith("../"):
        return f"to send one on purpose: --input {shlex.quote(word)}, which puts it in the job's folder"
    if "/" in name:
        word += f":{name}"
    return f"to send one on purpose: --input {shlex.quote(word)}"
