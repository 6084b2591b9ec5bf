"""What `gridtui run` says about a project's files.

A project is the folder that is sent to a node with a job. Its copy there is a workspace. A spec describes a job, and
its checkout is the git repository around the project. The home directory and its parents are never sent (`is_sent`).
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ...errors import GridtuiError, InputError, UsageError
from ...jobs.model import Spec, get_checkout, uses_workspace
from ...model import clean, size
from .. import output

_MEGABYTE = 1024 * 1024
_LARGE_BYTES = 100 * _MEGABYTE
_LARGE_FILES = 10_000
"""Above this number of files, or above `_LARGE_BYTES`, the user is told the size of a new project."""
_MAX_NAMES = 8
"""The most file names in one message."""


def find_root(folder: str) -> str:
    """Return the git repository that contains a folder. Return "" if there is none, or if it is the home directory."""
    from ...jobs.staging.ignore import find_repository, is_sent

    repository = find_repository(Path(folder).resolve())
    if repository and is_sent(str(repository)):
        return str(repository)
    return ""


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


def report_rescan(spec: Spec) -> None:
    """Say so if a submitted job has got edits that were made after the command began."""
    from ...jobs.staging.snapshots import read_notes

    if not uses_workspace(spec) or not spec.snapshot:
        return
    notes = {}
    with contextlib.suppress(InputError):  # the job's start reports it
        notes = read_notes(spec.snapshot)
    if "unsteady" in notes:
        names = ", ".join(notes["unsteady"][:_MAX_NAMES])
        problem = f"the project keeps changing, so the job may get a mix of old and new files: {names}"
        output.warning(clean(f"{problem}; fix: run it again when that is over, or list them in .gridtuiignore", 1000))
    elif notes.get("rescanned"):
        output.note("the project changed while it was read, so it was read again; the job gets these changes")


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
    """Say which files of a submitted job stay here: ignored ones, those behind links, and secret ones.

    Each file is normally named only once. With `is_repeated`, all are named again.
    """
    from ...jobs.workspaces.ignored import describe_ignored, describe_outside_folders

    for describe in (describe_ignored, describe_outside_folders, describe_secret_files):
        note = describe(spec, is_repeated=is_repeated)
        if note:
            output.note(note)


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
