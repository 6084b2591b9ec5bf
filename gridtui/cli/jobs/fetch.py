"""`gridtui job fetch` and `gridtui job discard`, and the hints that other commands print about files left on nodes.

An attempt is one run of a job. The files that it has written and that nobody has fetched stay on its node. Both
commands get one `LeftoverResult` for each attempt with such files.

A result's `key` identifies the attempt. `fetched` and `remaining` describe the files that have arrived and those that
are still on the node, and are None if there are none. `into` is the local directory.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import click

from ...errors import SshError
from ...jobs.model import Attempt, JobId, UnfetchedFiles
from ...jobs.spec.arrays import format_ids, parse_ids
from ...model import clean
from .. import exits, output
from ..base import CliContext, as_json, run_and_close, subcommand
from . import choose_fleet

if TYPE_CHECKING:
    from ...jobs.files.leftovers import LeftoverResult

_MAX_LISTED_JOBS = 3
"""Above this number of jobs, a suggested command names whole submissions."""


@subcommand("fetch", short_help="Fetch what running jobs have written, or ended ones have left.")
@click.option(
    "--output",
    "outputs",
    multiple=True,
    metavar="GLOB",
    help="Fetch only matching files.  [default: all; for a running job, its own --output if it has one]",
)
@click.option(
    "--into",
    default="",
    metavar="DIR",
    help="Store files in this directory.  [default: the job's --into, or job-{number}/{index}]",
)
@as_json
@click.argument("words", nargs=-1, required=True, metavar="ID...")
def fetch_command(context: CliContext, outputs: Sequence[str], into: str, as_json: bool, words: Sequence[str]) -> int:
    """Fetch files that ended jobs left on their nodes: files that matched no --output, or that could not be fetched.

    Local files are never replaced: on a conflict the new file is renamed. Once all files of a job are fetched, the node
    removes the job.

    For a running job, this fetches what it has written so far, for a project into its folder. Growing files are
    continued in place.

    Exit status: 0 on success, 1 if a file was not fetched, 3 if there is nothing to fetch, 4 if a node is unreachable.
    """
    ids = parse_ids(words)
    fleet = choose_fleet(context, ids)
    results = run_and_close(fleet, fleet.jobs.fetch(ids, outputs=outputs, into=into))
    rows = [
        (str(result.key.id), result.node, f"{len(result.fetched.names):,}", result.into)
        for result in results
        if result.fetched
    ]
    if rows and not as_json:
        output.table(("JOB", "NODE", "FILES", "DIRECTORY"), rows, right=(2,))
    return _report(results, words, as_json)


@subcommand("discard", short_help="Delete the files that jobs left on nodes.")
@as_json
@click.argument("words", nargs=-1, required=True, metavar="ID...")
def discard_command(context: CliContext, as_json: bool, words: Sequence[str]) -> int:
    """Delete files that ended jobs left on their nodes. Files already fetched are not affected.

    Exit status: as for `gridtui job fetch`.
    """
    ids = parse_ids(words)
    fleet = choose_fleet(context, ids)
    results = run_and_close(fleet, fleet.jobs.discard(ids))
    discarded = [result.key.id for result in results if not result.error]
    if discarded:
        output.note(f"discarded: files of {format_ids(discarded)}")
    return _report(results, words, as_json)


def _report(results: Sequence[LeftoverResult], words: Sequence[str], as_json: bool) -> int:
    """Report errors and remaining files, and return the exit status. `words` are the job ids as the user gave them."""
    if as_json:
        output.document({"schema": 1, "attempts": [_encode_result(result) for result in results]}, ascii_only=True)
    if not results:
        named_jobs = " ".join(words)
        output.note(clean(f"no node has files of {named_jobs}", limit=200))
        return exits.NOTHING

    _print_notes_and_errors(results)
    _print_remaining(results)
    if any(isinstance(result.error, SshError) for result in results):
        return exits.UNREACHABLE
    return exits.FAILED if any(result.error for result in results) else exits.OK


def _print_notes_and_errors(results: Sequence[LeftoverResult]) -> None:
    """Print the notes of each job. Then print each error once, with all its jobs."""
    ids_by_error: dict[str, list[JobId]] = {}
    for result in results:
        if result.fetched and result.fetched.note:
            output.note(f"{result.key.id}: {result.fetched.note}")
        if result.note:
            output.note(clean(f"{result.key.id}: {result.note}"))
        if result.error:
            ids_by_error.setdefault(output.format_error(result.error), []).append(result.key.id)

    for text, ids in ids_by_error.items():
        output.note(output.styled(f"{format_ids(ids)}: {text}", "red", sys.stderr))


def _print_remaining(results: Sequence[LeftoverResult]) -> None:
    """Say how to get the files that are still on the nodes.

    A result is exhausted if its remaining files were asked for and refused. Another fetch would not help then, so it
    gets other advice.
    """
    fetchable = [(result.key.id, result.remaining) for result in results if not result.is_exhausted]
    hint = format_fetch_hint(fetchable)
    if hint:
        output.note(hint)
    for result in results:
        if result.is_exhausted and result.remaining:
            output.note(_advise_on_links(result.key.id, result.node, result.remaining))


def _advise_on_links(id: JobId, node: str, remaining: UnfetchedFiles) -> str:
    """Return two lines that explain why files can never be fetched, and what to do about them."""
    from ...jobs.files.results import format_files

    return (
        f"left on {node}: {format_files(remaining)};"
        " special files and links that leave a job's directory are never fetched\n"
        "fix: get a link's target with gridtui pull, or let the job copy it."
        f" To delete the rest: gridtui job discard {id}"
    )


def _encode_result(result: LeftoverResult) -> dict[str, Any]:
    return {
        "id": str(result.key.id),
        "attempt": result.key.attempt,
        "node": result.node,
        "into": result.into or None,
        "files": list(result.fetched.names) if result.fetched else [],
        "renamed": dict(result.fetched.renamed) if result.fetched else {},
        "left": _encode_files(result.remaining) if result.remaining else None,
        "error": output.format_error(result.error) if result.error else None,
    }


def _encode_files(kept: UnfetchedFiles) -> dict[str, Any]:
    return {"files": kept.files, "bytes": kept.bytes or None, "names": list(kept.names)}


def describe_remaining_files(attempt: Attempt) -> dict[str, Any]:
    """Describe an attempt's remaining files for `--json`.

    `names` has only the first few of them, and `bytes` is null if the size is unknown.
    """
    return {
        "id": str(attempt.key.id),
        "attempt": attempt.key.attempt,
        "node": attempt.node,
        **_encode_files(attempt.kept or UnfetchedFiles()),
    }


def format_fetch_hint(kept: Iterable[tuple[JobId, UnfetchedFiles | None]]) -> str:
    """Return a hint such as `3 files remain on their nodes: gridtui job fetch 12`, or "" if no file remains.

    `kept` has each job with the files that it has left.
    """
    total = 0
    ids = set()
    for id, unfetched in kept:
        if unfetched:
            total += unfetched.files
            ids.add(id)
    if not total:
        return ""

    if len(ids) > _MAX_LISTED_JOBS:
        ids = {JobId(id.number) for id in ids}  # the number of an array stands for all its elements
    arguments = " ".join(str(id) for id in sorted(ids))
    summary = "1 file remains on its node" if total == 1 else f"{total:,} files remain on their nodes"
    return f"{summary}: gridtui job fetch {arguments}"
