"""Build the shell command with which a node moves the files of a broadcast to their destination.

The command runs in onnode.sh, after source number N has been unpacked into `$stage/out/t/N`. It can use the functions
in install.sh:

- `restrict_modes` takes write permission from group and others, and clears the set-ID bits of files.
- `list_top_names` prints the names at the top of the given sources, for rsync's `--files-from`.
- `rename_to_new SOURCE TARGET` and `rename_into SOURCE DIRECTORY NAME` rename, and fail if the target exists.

A direct push is one in which rsync sends the files straight from this machine.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...ssh import quote
from .. import command
from ..existing import Destination
from ..model import TransferOptions, TransferPlan, means_contents, remote_path
from .payload import ArchiveManifest

_FUNCTIONS = Path(__file__).with_name("install.sh")
_UNPACKED = '"$stage"/out/t'
"""Shell text for the directory with the unpacked sources."""
_MAX_LINK_DESTS = 20
"""rsync's limit on `--link-dest` directories (rsync(1))."""


def build_install_command(
    plan: TransferPlan, manifest: ArchiveManifest, destination: Destination | None = None
) -> tuple[str, str]:
    """Return the destination's path, and shell text that moves the files there.

    The files end up as they would after a direct push. `destination` is what the check before the transfer has found
    on the node.
    """
    destination = destination or Destination()
    text = _build_move_command(plan, manifest, destination)
    if destination.is_root and not plan.options.chmod:  # root's new files get the modes that cp(1) would give them
        text = "restrict_modes && { " + text + "; }"
    return remote_path(plan.destination), read_stripped_script(_FUNCTIONS) + text


def _build_move_command(plan: TransferPlan, manifest: ArchiveManifest, destination: Destination) -> str:
    """Return shell text that moves the unpacked files: with one rename where that is possible, or else with rsync."""
    # Drop the user's extra rsync options (`more`), and add those that this node needs.
    options = destination.adapt_options(replace(plan.options, more=()))
    rsync = _build_rsync_command(plan, options)
    path = quote(remote_path(plan.destination))

    # `kept` has the directories that must stay as they are. In a broadcast, that can only be the destination itself.
    if destination.kept:
        # The destination directory must keep its owner and mode, so rsync gets only a list of what goes into it.
        source_directories = " ".join(f"{number}/." for number in range(len(plan.sources)))
        # FILE_LIST has further options for reading that list, such as `--from0`.
        list_options = quote("--recursive", "--files-from=-", *command.FILE_LIST, "--")
        return f"list_top_names {source_directories} | {rsync} {list_options} {_UNPACKED}/ {path}"

    sources = [_locate_unpacked(number, source) for number, source in enumerate(plan.sources)]
    copy = " ".join([rsync, "--", *sources, path])
    needs_rsync = len(sources) > 1 or options.chmod or options.chown or options.sparse
    is_archive_empty = not manifest.entries
    if needs_rsync or is_archive_empty:
        return copy
    rename = _build_rename_command(plan)
    return f"{rename} || {copy}" if rename else copy


def _build_rsync_command(plan: TransferPlan, options: TransferOptions) -> str:
    """Return shell text for rsync and its options, without the paths. It holds the same lock as in a direct push.

    With `--link-dest` pointing at the source, rsync links instead of copying. So each file appears atomically, and is
    written only once. Existing files that differ are replaced by a rename.
    """
    rsync_with_lock = command.build_remote_command(plan)
    # `options.more` has the extra options that this node needs, such as `--no-perms`.
    words = [rsync_with_lock, quote(*command.build_file_options(options), *options.more)]
    if not options.sparse:  # only a real copy can have holes
        linked_sources = min(len(plan.sources), _MAX_LINK_DESTS)
        words += [f"--link-dest={_UNPACKED}/{number}" for number in range(linked_sources)]
    return " ".join(words)


def _locate_unpacked(number: int, source: str) -> str:
    """Return shell text for the unpacked copy of a source. It ends with a slash if the source means its contents."""
    name = "" if means_contents(source) else quote(os.path.basename(source))
    return f"{_UNPACKED}/{number}/{name}"


def _build_rename_command(plan: TransferPlan) -> str:
    """Return shell text that renames the plan's only source into place, and fails if the target exists.

    As with rsync, a directory's contents become the destination, and anything else goes into the destination
    directory. The result is "" for a destination that is never new, such as `/` or `.`.
    """
    destination = remote_path(plan.destination).rstrip("/")
    if destination in ("", ".", ".."):
        return ""
    [source] = plan.sources
    if means_contents(source):
        return f"rename_to_new {_UNPACKED}/0 {quote(destination)}"
    name = quote(os.path.basename(source))
    return f"rename_into {_UNPACKED}/0/{name} {quote(destination)} {name}"
