"""Make the dry run of a push predict the real one. rsync's own dry run never tries to write or delete.

The login is the account on the node that gridtui logs in to. A name is a path below the destination, and "." is the
destination itself. A pass is one of the runs of rsync that make up a push.

A `Destination` is what was found on the node before the push. Its `in_place` has the files that are overwritten and
not replaced. Its `kept` has the directories that the push leaves as they are. Its `parent` is empty if the destination
is an existing directory, and is otherwise the directory above.
"""

from __future__ import annotations

import posixpath
import re
import stat
from collections.abc import Iterable, Iterator
from dataclasses import replace

from ..errors import Cause
from ..inventory.become import RunCommand
from ..model import clean
from . import precheck
from .existing import Destination, ExistingFile
from .model import TransferPlan, TransferResult, TransferStatus, means_contents, remote_path
from .output import MAX_CHANGES

_DELETION = "*deleting "
_WRITE = re.compile(r"(?:\*deleting|[<ch]\S{10}) (?P<name>.+?)/?(?: [-=]> .*)?")
"""An itemised change that creates, replaces or deletes something (rsync(1), `--itemize-changes`).

Examples are `<f+++++++++ a.txt`, `cL+++++++++ link -> target` and `*deleting old/`.
"""


async def check_write_access(
    plan: TransferPlan, destination: Destination, result: TransferResult, run: RunCommand
) -> TransferResult:
    """Return the result of a dry run, as a failure if the login may not make its changes.

    `run` runs commands on the node. Raises RefusedError, and what `run` raises.
    """
    if plan.options.sudo:
        # The test would have to run as root too, but sudoers may allow only rsync.
        return result

    directory = remote_path(plan.destination)
    names = sorted(set(_find_written(result.changes, destination)))
    if names and destination.parent:
        # The destination is a file, or does not exist yet. If the push overwrites that file in place, test the file.
        # Otherwise the push creates a new entry, so test the directory above.
        is_overwritten_in_place = bool(destination.in_place)
        names = [posixpath.basename(directory)] if is_overwritten_in_place else ["."]
        directory = destination.parent

    unwritable = await precheck.find_unwritable(plan, run, directory, names)
    for name, file in unwritable.items():
        is_ours = destination.may_change(file.uid)  # the login owns the file, or is root
        if is_ours and _is_unlocked_by_rsync(plan, destination, name, file):
            continue
        path = clean(posixpath.normpath(posixpath.join(directory, name)))
        if is_ours and file.mode & stat.S_IWUSR:  # the mode allows it, so the file system must forbid it
            return _fail(result, f"cannot write to {path}: it is read-only", Cause.FAILED)
        return _fail(result, f"cannot write to {path}: permission denied", Cause.PERMISSION_DENIED)
    return result


def _find_written(changes: Iterable[str], destination: Destination) -> Iterator[str]:
    """Yield what each change writes to: a file that is overwritten in place, or else its directory."""
    for change in changes:
        if match := _WRITE.fullmatch(change):
            name = match["name"]
            if name in destination.in_place:
                yield name
            else:
                yield posixpath.dirname(name) or "."


def _is_unlocked_by_rsync(plan: TransferPlan, destination: Destination, name: str, file: ExistingFile) -> bool:
    """Whether rsync can write to this directory of ours, although its mode forbids that.

    rsync gives the owner write permission for a while, in the directories that it sends or deletes. It does not send
    the directories in `destination.kept`.
    """
    if file.mode & stat.S_IWUSR:  # the mode is not the obstacle
        return False
    if destination.parent:  # then this is a file or the directory above the destination, and rsync unlocks neither
        return False
    if name == ".":
        # Only a source such as `site/` sends the destination itself. In `kept`, its name is "".
        return "" not in destination.kept and any(means_contents(source) for source in plan.sources)
    return name not in destination.kept


def drop_forced_deletions(earlier: TransferResult, copy: TransferResult) -> TransferResult:
    """Correct the result of a copying pass in a dry run with filters. `earlier` includes the pass that deletes.

    `copy` is the result of the copying pass. Where a file replaces a directory, it lists all of the directory's
    contents as deleted. These are the "forced" deletions. The real run removes only what the earlier pass has
    listed, and fails if the filters protect anything else.
    """
    forced = [change for change in copy.changes if change.startswith(_DELETION)]
    others = tuple(change for change in copy.changes if not change.startswith(_DELETION))
    result = replace(copy, changes=others, deleted=0)  # `earlier` already counts the real deletions

    # If the earlier pass has not deleted a file, a filter must have protected it.
    protected = set(forced).difference(earlier.changes)
    is_list_complete = earlier.deleted <= MAX_CHANGES  # a result stores only that many changes
    if protected and is_list_complete and result.ok:
        name = min(protected).removeprefix(_DELETION)  # the message names one example
        error = f"cannot replace the directory above {name}, which a filter protects; fix: move it away first"
        return _fail(result, error, Cause.FAILED)
    return result


def _fail(result: TransferResult, error: str, cause: Cause) -> TransferResult:
    return replace(result, status=TransferStatus.FAILED, error=error, cause=cause)
