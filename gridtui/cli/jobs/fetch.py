"""`gridtui job fetch` and `gridtui job discard`, and the hints that other commands print about files left on nodes."""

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

    Local files are never replaced: on a conflict the new file is renamed. Once all files of a job are fetched, the node removes the job.

    For a running job, this fetches what it has written so far, for a project into its folder. Growing files are continued in place.

    Exit status: 0 on success, 1 if a file was not fetched, 3 if there is nothing to fetch, 4 if a node is unreachable.
    """
    ids = parse_ids(words)
    fleet = choose_fleet(context, ids)
    results = run_and_close(fleet, fleet.jobs.fetch(ids, outputs=outputs, into=into))
    if not as_json and any(result.fetched for result in results):
        output.table(
            ("JOB", "NODE", "FILES", "DIRECTORY"),
            [
                (str(result.key.id), result.node, f"{len(result.fetched.names):,}", result.into)
                for result in results
                if result.fetched
            ],
            (2,),
        )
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
    done = [result.key.id for result in results if not result.error]
    if done:
        output.note(f"discarded: files of {format_ids(done)}")
    return _report(results, words, as_json)


def _report(results: Sequence[LeftoverResult], words: Sequence[str], as_json: bool) -> int:
    """Report errors and remaining files, and return the exit status."""
    if as_json:
        output.document({"schema": 1, "attempts": [_describe_result(result) for result in results]}, ascii_only=True)
    if not results:
        output.note(clean(f"no node has files of {' '.join(words)}", 200))
        return exits.NOTHING
    errors: dict[str, list[JobId]] = {}
    for result in results:
        if result.fetched and result.fetched.note:
            output.note(f"{result.key.id}: {result.fetched.note}")
        if result.note:
            output.note(clean(f"{result.key.id}: {result.note}"))
        if result.error:
            errors.setdefault(output.format_error(result.error), []).append(result.key.id)
    for text, ids in errors.items():
        output.note(output.styled(f"{format_ids(ids)}: {text}", "red", sys.stderr))
    line = format_fetch_hint((result.key.id, result.remaining) for result in results if not result.is_exhausted)
    if line:
        output.note(line)
    for result in results:
        if result.is_exhausted and result.remaining:
            output.note(_advise_on_links(result.key.id, result.node, result.remaining))
    if any(isinstance(result.error, SshError) for result in results):
        return exits.UNREACHABLE
    return exits.FAILED if errors else exits.OK


def _advise_on_links(id: JobId, node: str, remaining: UnfetchedFiles) -> str:
    from ...jobs.files.results import format_files

    return (
        f"left on {node}: {format_files(remaining)}; special files and links that leave a job's directory are never fetched\n"
        f"fix: get a link's target with gridtui pull, or let the job copy it. To delete the rest: gridtui job discard {id}"
    )


def _describe_result(result: LeftoverResult) -> dict[str, Any]:
    return {
        "id": str(result.key.id),
        "attempt": result.key.attempt,
        "node": result.node,
        "into": result.into or None,
        "files": list(result.fetched.names) if result.fetched else [],
        "renamed": dict(result.fetched.renamed) if result.fetched else {},
        "left": _describe_files(result.remaining) if result.remaining else None,
        "error": output.format_error(result.error) if result.error else None,
    }


def _describe_files(kept: UnfetchedFiles) -> dict[str, Any]:
    return {"files": kept.files, "bytes": kept.bytes or None, "names": list(kept.names)}


def describe_remaining_files(attempt: Attempt) -> dict[str, Any]:
    """Describe an attempt's remaining files for `--json`. `names` has only the first few; `bytes` is null if unknown."""
    return {
        "id": str(attempt.key.id),
        "attempt": attempt.key.attempt,
        "node": attempt.node,
        **_describe_files(attempt.kept or UnfetchedFiles()),
    }


def format_fetch_hint(kept: Iterable[tuple[JobId, UnfetchedFiles | None]]) -> str:
    """Return the number of files left on nodes and the command that fetches them; empty if there are none."""
    counts = [(id, files.files) for id, files in kept if files]
    files = sum(count for _, count in counts)
    ids = {id for id, _ in counts}
    if not files:
        return ""
    # The number of an array stands for all its elements.
    words = dict.fromkeys(str(id) if len(ids) <= _MAX_LISTED_JOBS else str(id.number) for id in sorted(ids))
    where = "1 file remains on its node" if files == 1 else f"{files:,} files remain on their nodes"
    return f"{where}: gridtui job fetch {' '.join(words)}"
