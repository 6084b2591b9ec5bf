"""What `gridtui run` says about a project's files, and the standard input that it adds to them.

A project is the folder that is sent to a node with a job. Its copy there is a workspace. A spec describes a job, and
its checkout is the git repository around the project. The home directory and its parents are never sent (`is_sent`).
"""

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

_MEGABYTE = 1024 * 1024
_LARGE_BYTES = 100 * _MEGABYTE
_LARGE_FILES = 10_000
"""Above this number of files, or above `_LARGE_BYTES`, the user is told the size of a new project."""
_MAX_STDIN_MB = 256
_MAX_NAMES = 8
"""The most file names in one message."""
_DAY = 86400


def find_root(folder: str) -> str:
    """Return the git repository that contains a folder. Return "" if there is none, or if it is the home directory."""
    from ...jobs.staging.ignore import find_repository, is_sent

    repository = find_repository(Path(folder).resolve())
    if repository and is_sent(str(repository)):
        return str(repository)
    return ""


def store_stdin(days: float, queue: Queue) -> Input:
    """Save all of standard input in a file, and return that as a job's input. Raises GridtuiError.

    The file stays until its job has ended, and for at least `days`, so that the job can be retried.
    """
    if sys.stdin.isatty():
        output.note("reading from the terminal; press Ctrl-D to finish")
    max_bytes = _MAX_STDIN_MB * _MEGABYTE
    content = sys.stdin.buffer.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise UsageError(f"standard input exceeds {_MAX_STDIN_MB} MB", hint="save it, and use --data FILE")

    directory = files.ensure_state_dir() / "jobs" / "stdin"
    # Another process may delete the same old inputs at the same time, so a missing file is no error.
    with files.translate_errors(directory, "be written"), contextlib.suppress(FileNotFoundError):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _delete_old_inputs(directory, days, queue)

    path = directory / secrets.token_hex(8)
    files.write(path, content)
    return Input(str(path), name=STDIN_INPUT)


def _delete_old_inputs(directory: Path, days: float, queue: Queue) -> None:
    """Delete the saved inputs that are older than `days` and than one day, unless an active job needs them."""
    oldest = time.time() - max(1, days) * _DAY
    expired = [path for path in directory.iterdir() if path.stat().st_mtime < oldest]
    if not expired:
        return

    needed: set[str] = set()
    for submission in queue.active_submissions():
        needed.update(file.path for file in queue.spec(submission.number).inputs)
    for path in expired:
        if str(path) not in needed:
            path.unlink()


def warn_of_stdin() -> None:
    """Warn if this command has standard input, which the job will not get."""
    with contextlib.suppress(OSError, ValueError):
        if _may_have_input():
            output.warning("the job gets no standard input; fix: --stdin, or </dev/null if it needs none")


def _may_have_input() -> bool:
    """Whether standard input has data, or may still get some.

    This reads nothing, because the input may belong to a loop around this command.
    """
    stdin = 0  # its file descriptor
    status = os.fstat(stdin)
    if stat.S_ISREG(status.st_mode):
        return status.st_size > 0
    is_pipe_or_socket = stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)
    if not is_pipe_or_socket:
        return False

    readable, _, _ = select.select([stdin], [], [], 0)
    if not readable:  # the writer has not written yet
        return True
    # It has data, or is at its end. FIONREAD returns the number of waiting bytes, as a C int.
    waiting = fcntl.ioctl(stdin, termios.FIONREAD, bytes(4))
    return int.from_bytes(waiting, sys.byteorder) != 0


def describe_folder(spec: Spec) -> None:
    """Tell the user what is sent with a project, if that may surprise. Raises UsageError for too many files.

    There are three messages: the folder is not sent at all, git is missing, or a new project on a local disk is large.
    """
    from ..._base.store.filesystem import network_type
    from ...jobs.staging.ignore import find_repository, is_sent
    from ...jobs.workspaces.record import ProjectRecord

    if not is_sent(spec.project):
        output.note(clean(f"not sending {spec.project}: change to a project's folder, or use --input"))
        return
    if not shutil.which("git") and find_repository(Path(spec.project)):
        output.warning("git is not installed, so its tracked files and its global ignore file are not considered")

    root = get_checkout(spec).root or os.path.realpath(spec.project)
    is_on_network = bool(network_type(Path(root)))
    if is_on_network:
        return
    last_scan_time = ProjectRecord(root).read().get("scanned")
    if last_scan_time:  # the project was submitted before
        return

    file_count, sizes = _measure_project(spec, root)
    if sizes.total() > _LARGE_BYTES or file_count > _LARGE_FILES:
        largest_name, largest_size = sizes.most_common(1)[0]
        output.note(
            f"sending up to {size(sizes.total())} in {file_count:,} files,"
            f" of which {size(largest_size)} in {clean(largest_name, limit=60)}; .gridtuiignore excludes files"
        )


def _measure_project(spec: Spec, root: str) -> tuple[int, Counter[str]]:
    """Return the number of files that would be sent, and their bytes by top-level name. Raises UsageError."""
    from ...jobs.staging.ignore import walk_project
    from ...jobs.staging.scanner import MAX_ENTRIES

    file_count = 0
    sizes: Counter[str] = Counter()
    with contextlib.suppress(OSError):  # the submission reports it
        for name, entry in walk_project(root, withheld=spec.data):  # the paths of --data do not count
            file_count += 1
            if file_count > MAX_ENTRIES:
                break
            top_name, _, _ = name.partition("/")
            sizes[top_name] += entry.stat().st_size if entry.is_file() else 0

    if file_count > MAX_ENTRIES:
        hint = "list some in .gridtuiignore"
        if uses_workspace(spec):
            hint += ", or send only this folder with --project ."
        raise UsageError(f"{clean(root, limit=200)} has more than {MAX_ENTRIES:,} files", hint=hint)
    return file_count, sizes


def warn_of_git(spec: Spec) -> None:
    """Warn if git has failed to tell the project's commit, which is normally recorded with a submitted job.

    That error was not kept, so git is asked again. A project outside of any repository gets no warning.
    """
    from ...jobs.staging.ignore import is_sent
    from ...jobs.workspaces.git import describe_commit

    if get_checkout(spec).commit or not spec.project or not is_sent(spec.project):
        return
    try:
        describe_commit(spec.project)  # called only for its error
    except InputError as error:
        output.warning(f"the job's commit is not recorded: {error.message}")


def warn_of_paths(spec: Spec, items: Sequence[str]) -> None:
    """Warn if a job names files of its project by absolute paths, which a node may lack.

    `items` are the lines of --each.
    """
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
        # The warning ends with advice, such as "fix: write data/a.csv". That works only if the folder is sent.
        output.warning(f"{warning}, and add --project .")


def _describe_paths(spec: Spec, items: Sequence[str]) -> str:
    """Return the warning about absolute paths into the project, or "" if there is nothing to warn of.

    `items` are the lines of --each, of which only the first are searched. A project that is not sent gets no warning.
    Neither does one on a network file system, because the nodes may have it at the same path.
    """
    from ..._base.store.filesystem import network_type
    from ...jobs.staging.ignore import is_sent
    from ...jobs.workspaces.paths import MAX_PATHS, describe_project_paths

    if not spec.project or not is_sent(spec.project) or network_type(Path(spec.project)):
        return ""
    return describe_project_paths(spec, items[:MAX_PATHS])


def report_withheld(spec: Spec, *, is_repeated: bool = False) -> None:
    """Say which files of a submitted job stay here: ignored ones, and secret ones.

    Each file is normally named only once. With `is_repeated`, all are named again.
    """
    from ...jobs.workspaces.ignored import describe_ignored

    ignored = describe_ignored(spec, is_repeated=is_repeated)
    if ignored:
        output.note(ignored)
    secret = describe_secret_files(spec, is_repeated=is_repeated)
    if secret:
        output.note(secret)


def describe_secret_files(spec: Spec, *, is_repeated: bool = False) -> str:
    """Name the files that a job does not get because an earlier job got them as `--secret-file`, or return "".

    Each file is normally named only once. With `is_repeated`, all are named again.
    """
    from ...jobs.staging import secret_files

    try:
        known = secret_files.SecretFiles()
        paths = [path for path in secret_files.list_withheld(spec) if is_repeated or not known.is_announced(path)]
        if not paths:
            return ""
        secret_files.mark_announced(paths)
    except GridtuiError as error:
        return output.format_error(error)

    names = ", ".join(os.path.relpath(path) for path in paths[:_MAX_NAMES])
    advice = _suggest_input(spec, paths[0])
    return clean(f"files of an earlier --secret-file stay here: {names}; {advice}", limit=1000)


def _suggest_input(spec: Spec, path: str) -> str:
    """Return the advice to send the file `path` with --input, such as `--input ../conf/key:conf/key`.

    The part after the colon is the name in the job. It is added for a file in a subdirectory of the project, so that
    the file keeps its place.
    """
    name_in_job = os.path.basename(path)
    if spec.project:
        name_in_job = os.path.relpath(path, os.path.realpath(spec.project))

    argument = os.path.relpath(path)
    if name_in_job.startswith("../"):  # outside the project
        return f"to send one on purpose: --input {shlex.quote(argument)}, which puts it in the job's folder"
    if "/" in name_in_job:
        argument += f":{name_in_job}"
    return f"to send one on purpose: --input {shlex.quote(argument)}"
