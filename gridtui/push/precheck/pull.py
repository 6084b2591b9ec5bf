"""Check the sources of a pull on a node, before anything is copied.

A source may be a pattern with wildcards. The paths that the sources match are called the roots. A root's name is its
path below the node's local directory; it is "" for a source such as `logs/`, which means the directory's contents.
A conflict is a file that the pull would lose.

`script.ask` runs shell functions of questions.sh on the node. It takes calls such as `("list_tree", path)`, and returns
a list of text fields for each call.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import shlex
import stat
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from ...inventory.become import RunCommand
from ...model import clean
from .. import chown, conflicts
from ..command import pull_directory
from ..conflicts import Conflict, SentFile
from ..guard import is_within
from ..model import WILDCARD, TransferOptions, TransferPlan, escape_wildcards, means_contents, remote_path
from ..sources import PushSources
from .script import NodeScript, Place, RefusedError, parse_listing
from .warnings import describe_links, join_warnings, name_first


async def check_pull(
    plan: TransferPlan, node: str, run: RunCommand, password: str | None = None, *, has_patterns: bool = True
) -> str:
    """Check the sources of a pull from one node, and return a warning about them, or "".

    `run` runs commands on the node, and `password` is for sudo there.

    Without `has_patterns`, the transport takes the sources as names and expands no wildcards. Raises RefusedError if a
    file would be lost, if root would read through another user's link, or if `--chown` cannot work. Also raises what
    `run` raises.
    """
    await _refuse_impossible_owner(plan)

    script = NodeScript(plan, run, password)
    patterns = [remote_path(source) for source in plan.sources]
    roots = await _find_roots(script, patterns)
    if has_patterns:
        await _refuse_ambiguous_sources(script, patterns, roots)
    await _refuse_conflicts(script, roots, pull_directory(plan, node), plan.options)

    links = [root.path for root in roots if stat.S_ISLNK(root.mode)]
    return join_warnings(describe_links(links), _describe_virtual(patterns))


async def _refuse_impossible_owner(plan: TransferPlan) -> None:
    """Refuse a `--chown` whose user or group this machine does not have, or to whom we may not give files."""
    if not plan.options.chown:
        return
    ids = await asyncio.to_thread(chown.look_up_locally, plan.options.chown)
    reason = chown.explain_refusal(plan.options.chown, ids, plan.direction)
    if reason:
        raise RefusedError(f"nothing was copied, because {reason}")


async def _find_roots(script: NodeScript, patterns: Sequence[str]) -> list[SentFile]:
    """Return the paths that the patterns match. Raises RefusedError if root would follow another user's link."""
    # The node gets two questions about each pattern, all in one round trip: whether a foreign link lies on the way,
    # and which paths match. A foreign link belongs neither to root nor to our login.
    link_calls = [("find_foreign_source", pattern) for pattern in patterns]
    expand_calls = [("expand_source", pattern) for pattern in patterns]
    answers = await script.ask([*link_calls, *expand_calls])
    link_answers = answers[: len(link_calls)]
    expand_answers = answers[len(link_calls) :]

    for link, owner, target in link_answers:
        # This raises only if the pull runs as root and there is such a link. Without a link, the fields are "".
        script.refuse_foreign_link(link, owner, target)

    roots = []
    for [listing] in expand_answers:
        for path, mode in parse_listing(listing):
            name = "" if means_contents(path) else posixpath.basename(path)
            roots.append(SentFile(path, name, mode))
    return roots


async def _refuse_ambiguous_sources(script: NodeScript, patterns: Sequence[str], roots: Sequence[SentFile]) -> None:
    """Refuse a source such as `run[1]` that exists under this very name, while rsync would fetch `run1` instead."""
    matched = {posixpath.normpath(root.path) for root in roots}
    with_wildcards = [pattern for pattern in patterns if WILDCARD.search(pattern)]
    doubtful = [pattern for pattern in with_wildcards if posixpath.normpath(pattern) not in matched]
    if not doubtful:
        return

    answers = await script.ask([("describe_place", path) for path in doubtful])
    for path, answer in zip(doubtful, answers, strict=True):
        if Place(*answer).exists:
            escaped = shlex.quote(escape_wildcards(path))
            raise RefusedError(
                f"nothing was copied, because {clean(path)} exists, but is also a pattern for other paths; "
                f"fix: write {clean(escaped)}"
            )


async def _refuse_conflicts(
    script: NodeScript, roots: Sequence[SentFile], directory: str, options: TransferOptions
) -> None:
    """Refuse a pull into the local `directory` if two files get one name, or one replaces a file of another type."""
    trees = await asyncio.to_thread(_choose_trees, roots, directory, options)
    listings = []
    if trees:
        listings = await script.ask([("list_tree", tree.path) for tree in trees])

    def find_conflicts() -> list[Conflict]:
        files = [root for root in roots if root.name]  # a root without a name sends only its contents
        for tree, [listing] in zip(trees, listings, strict=True):
            files += _parse_tree(tree, listing)
        same_names = list(conflicts.find_same_names(files))
        if options.delete:
            # Then replacing a file is what the user wants. But rsync would replace even an excluded directory.
            files = [file for file in files if options.filters and _is_real_directory(directory, file.name)]
        return [*same_names, *conflicts.find_other_types(files, directory)]

    all_conflicts = await asyncio.to_thread(find_conflicts)
    if all_conflicts and options.filters:
        all_conflicts = await _drop_excluded(all_conflicts, options)
    if all_conflicts:
        raise RefusedError(f"nothing was copied, because {all_conflicts[0].reason}")


def _is_real_directory(parent: str, name: str) -> bool:
    """Whether there is a local directory of this name, and not only a link to one."""
    path = Path(parent, name)
    return path.is_dir() and not path.is_symlink()


def _choose_trees(roots: Sequence[SentFile], directory: str, options: TransferOptions) -> list[SentFile]:
    """Return the directories among the roots whose contents can conflict with another source, or with local files.

    Only these are worth listing. `directory` is the local directory that receives the pull.
    """
    name_counts = Counter(root.name for root in roots)
    # The contents of a source such as `logs/` lie next to all other roots.
    mixes_contents = "" in name_counts and len(roots) > 1

    def can_conflict(root: SentFile) -> bool:
        if name_counts[root.name] > 1 or mixes_contents:
            return True
        if options.delete and not options.filters:  # then the pull may replace anything
            return False
        try:
            local_names = os.listdir(os.path.join(directory, root.name))
        except OSError:
            return False
        return bool(local_names)

    return [root for root in roots if stat.S_ISDIR(root.mode) and can_conflict(root)]


def _parse_tree(tree: SentFile, listing: str) -> Iterator[SentFile]:
    """Yield the files in the node's listing of a directory, except for names that would lead out of it."""
    for path, mode in parse_listing(listing):
        name = path.removeprefix("./")
        is_safe = all(part not in ("", ".", "..") for part in name.split("/"))
        if is_safe:
            yield SentFile(posixpath.join(tree.path, name), posixpath.join(tree.name, name), mode)


async def _drop_excluded(candidates: Sequence[Conflict], options: TransferOptions) -> list[Conflict]:
    """Return the conflicts whose files pass the filters.

    The local rsync decides that, on empty files with the same names in a temporary directory.
    """

    def create_files(top: str) -> None:
        for conflict in candidates:
            path = Path(top, conflict.file.name)
            with contextlib.suppress(FileExistsError, NotADirectoryError):  # another conflict has this name
                path.parent.mkdir(parents=True, exist_ok=True)
                if stat.S_ISDIR(conflict.file.mode):
                    path.mkdir()
                else:
                    path.touch()

    with tempfile.TemporaryDirectory(prefix="gridtui-pull-") as top:
        await asyncio.to_thread(create_files, top)
        # This push never runs. It only serves to list the files that pass the filters.
        plan = TransferPlan(sources=(f"{top}/",), destination=".", options=TransferOptions(filters=options.filters))
        entries = await PushSources(plan).list_all()
    sent_names = {entry.name for entry in entries}
    return [conflict for conflict in candidates if conflict.file.name in sent_names]


def _describe_virtual(paths: Sequence[str]) -> str:
    """Return a warning if a path is one of the kernel's files, whose sizes are false. Otherwise return ""."""
    virtual = [path for path in paths if is_within(path, "/proc") or is_within(path, "/sys")]
    if not virtual:
        return ""
    return f"{name_first(virtual)} may arrive empty; fix: read it with gridtui exec cat"
