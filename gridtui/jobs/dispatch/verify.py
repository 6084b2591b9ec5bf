"""Compare the results of a job with `--verify`, and decide whether it needs another run.

Each run gives a *vote*: its node, that node's owner, and a hash of its result. A result is confirmed when a *quorum* of
different owners has computed it.

Outputs wait in the state directory. Only an accepted result moves to the job's `into`; a wrong one stays for
inspection.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
import shutil
import signal
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from ...errors import OutputError, SelectionError, StateError
from ...model import clean
from ..files.logs import JobLogStore
from ..model import FUNCTION_OUTPUTS, AttemptKey, ResultVerdict, Spec, Verification
from ..queue.verification import VerificationResult, Vote
from ..view import JobView
from .context import DispatchContext, TrackedAttempt
from .routing import find_owners

COMPARE_TIMEOUT = 600.0
"""Seconds that the user's compare command may take."""
_NOT_EXECUTABLE = 126
_NOT_FOUND = 127
"""The exit statuses of a shell that cannot run a command."""


def digest_result(spec: Spec, key: AttemptKey, directory: Path, log: Path) -> str:
    """Hash the names and contents of the outputs in `directory`, or the `log` of a job without outputs.

    A job that calls a Python function returns a short result in its log, and a long one in an output file. Both are
    hashed. `key` names the run. Blocks. Raises OSError.
    """
    digest = hashlib.sha256()
    function_result_file = ""
    calls_function = FUNCTION_OUTPUTS[0] in spec.outputs  # this output pattern marks such jobs
    if log.exists() and not spec.outputs:
        digest.update(_digest_file(log))
    elif calls_function:
        from ..functions.results import read_inline, result_file

        digest.update(repr(read_inline(log)).encode())
        function_result_file = result_file(key)

    for parent, directories, files in sorted(os.walk(directory)):
        for entry in sorted(directories + files):
            path = Path(parent, entry)
            name = path.relative_to(directory).as_posix()
            if name == function_result_file:
                name = ""  # this file's name has the attempt's number, so equal results would get different hashes
            digest.update(os.fsencode(name) + b"\0" + _digest_entry(path) + b"\0")
    return digest.hexdigest()


def _digest_entry(path: Path) -> bytes:
    """Return a letter for the kind of entry (link, directory or file), followed by its target or content hash."""
    if path.is_symlink():
        return b"l" + os.fsencode(path.readlink())
    if path.is_dir():
        return b"d"
    return _digest_file(path)


def _digest_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return b"f" + hashlib.file_digest(file, "sha256").hexdigest().encode()


def count_votes(rule: Verification, earlier: Sequence[Vote], vote: Vote, more_owners: bool) -> VerificationResult:
    """Decide on a job after its latest `vote`. Each owner counts once per result.

    The verdict is CONFIRMED if the vote completes a quorum, PENDING if further runs can still reach one, and UNDECIDED
    otherwise. `more_owners` says whether the selected nodes have owners who have not voted yet.
    """
    votes = [*earlier, vote]
    owners_by_result: dict[str, set[str]] = {}
    for cast in votes:
        owners_by_result.setdefault(cast.result, set()).add(cast.owner)

    if len(owners_by_result[vote.result]) >= rule.quorum:
        wrong = tuple(other for other in earlier if other.result != vote.result)
        # The numbers of the earlier attempts with the same result, whose files are no longer needed.
        copies = tuple(other.attempt for other in earlier if other.result == vote.result)
        wrong_nodes = ", ".join(other.node for other in wrong)
        note = f"wrong result from {wrong_nodes}" if wrong else ""
        return VerificationResult(vote, ResultVerdict.CONFIRMED, note, wrong, copies)

    most_agreeing = max(len(owners) for owners in owners_by_result.values())
    voters = {cast.owner for cast in votes}
    runs_left = rule.limit - len(voters)  # `limit` is the highest number of runs, and each owner counts as one run
    nodes = ", ".join(cast.node for cast in votes)
    summary = f"{most_agreeing} of {rule.quorum} results agree; ran on {nodes}"
    if more_owners and most_agreeing + runs_left >= rule.quorum:
        return VerificationResult(vote, ResultVerdict.PENDING, summary)
    return VerificationResult(vote, ResultVerdict.UNDECIDED, f"no agreement: {summary}")


def _choose_one_per_result(votes: Sequence[Vote]) -> list[Vote]:
    """Return the oldest vote for each distinct result. The result that was computed most recently comes first."""
    by_result = {}
    for vote in reversed(votes):
        by_result[vote.result] = vote  # an older vote replaces a newer one, but keeps its position
    return list(by_result.values())


class VerifyStep:
    """Judges each fetched result of a job with `--verify`."""

    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        self._context = context
        self._logs = logs
        self._reported: set[tuple[str, bool]] = set()
        """The nodes whose wrong results were reported, each with whether it was in quarantine then."""
        self._owners: dict[str, set[str]] = {}
        """The owners of the nodes, by selection."""
        self._owners_inventory: object = None
        """The nodes from which `_owners` was computed."""

    async def verify(self, attempt: TrackedAttempt) -> VerificationResult:
        """Compare a successful attempt's fetched result with the earlier ones. Raises OutputError."""
        key = attempt.key
        spec = attempt.request.spec
        context = self._context
        assert spec.verify
        try:
            result = await asyncio.to_thread(digest_result, spec, key, self._logs.unverified(key), self._logs.log(key))
        except OSError as error:
            raise OutputError(f"cannot read {error.filename}: {error.strerror}") from error
        node = context.fleet.nodes.get(attempt.node)
        # A node that has left the inventory counts as its own owner, such as `(web1)`. `Node.owner` uses that form too.
        owner = node.owner if node else f"({attempt.node})"
        vote = Vote(key.attempt, attempt.node, owner, result)

        # `retry_locked` repeats the call while the queue's file is locked. The votes come oldest first.
        earlier, is_node_reliable = await context.retry_locked(lambda: context.queue.results.votes(key, attempt.node))

        # Only a random sample of a reliable node's results is checked. We draw after the run, so that the node cannot
        # know in advance whether its result will be checked.
        if is_node_reliable and not earlier and random.SystemRandom().random() >= spec.verify.sample:
            return VerificationResult(vote, ResultVerdict.UNCHECKED, "")

        error_text = ""
        if spec.verify.compare and all(other.result != result for other in earlier):
            # No hash is equal, but the user's command may accept an earlier result as the same.
            for other in _choose_one_per_result(earlier):
                status, error_text = await self._compare(spec, replace(key, attempt=other.attempt), key)
                if status in (_NOT_EXECUTABLE, _NOT_FOUND):
                    note = f"cannot run the compare command: {error_text}"
                    return VerificationResult(vote, ResultVerdict.UNDECIDED, note)
                if status == 0:
                    vote = vote._replace(result=other.result)  # so that it counts for the earlier result
                    break

        voters = {other.owner for other in (*earlier, vote)}
        more_owners = self._find_owners(context.fleet, spec.where) - voters
        verification = count_votes(spec.verify, earlier, vote, bool(more_owners))
        if verification.verdict is ResultVerdict.UNDECIDED and error_text:
            return replace(verification, note=f"{verification.note}; compare: {error_text}")
        return verification

    def _find_owners(self, fleet: JobView, where: str) -> set[str]:
        """Return the owners of the selected nodes. They are cached until the inventory is reloaded."""
        if self._owners_inventory is not fleet.nodes:
            self._owners_inventory = fleet.nodes
            self._owners = {}
        if where not in self._owners:
            try:
                self._owners[where] = find_owners(fleet, where)
            except SelectionError:
                # The inventory has changed since submission, so the selection is invalid now. Pretend that there is an
                # owner who has not voted yet, so that the job waits instead of ending without agreement.
                self._owners[where] = {"unknown"}
        return self._owners[where]

    async def _compare(self, spec: Spec, *keys: AttemptKey) -> tuple[int, str]:
        """Run the user's compare command on the results of these attempts.

        Returns its exit status, which is 0 for equal results, and the last line of its errors. A crash or a timeout
        counts as a difference.
        """
        assert spec.verify
        paths = [self._logs.unverified(key) if spec.outputs else self._logs.log(key) for key in keys]
        command = ["/bin/sh", "-c", f'{spec.verify.compare} "$@"', "compare"]  # the last word becomes $0
        try:
            # A run without any output has no such path, and is compared as an empty file.
            arguments = [path if path.exists() else os.devnull for path in paths]
            process = await asyncio.create_subprocess_exec(
                *command,
                *arguments,
                cwd=spec.verify.directory or None,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                start_new_session=True,
            )
        except OSError as error:
            return _NOT_EXECUTABLE, f"{error.filename}: {error.strerror}"

        try:
            _, errors = await asyncio.wait_for(process.communicate(), COMPARE_TIMEOUT)
            _, _, last_line = errors.strip().rpartition(b"\n")
            return await process.wait(), clean(last_line, 200)
        except TimeoutError:
            return 1, f"timed out after {COMPARE_TIMEOUT:g} s"
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()

    def conclude(self, key: AttemptKey, verification: VerificationResult) -> None:
        """Clean up after the queue has stored the vote of the attempt `key`.

        This deletes, in the background, the outputs of earlier runs that equal the accepted result. It also warns of
        the nodes whose results were wrong.
        """
        for attempt_number in verification.copies:
            path = self._logs.unverified(replace(key, attempt=attempt_number))
            asyncio.get_running_loop().run_in_executor(None, partial(shutil.rmtree, path, ignore_errors=True))
        for node in {vote.node for vote in verification.wrong}:
            with contextlib.suppress(StateError):
                self._report_wrong_result(node)

    def _report_wrong_result(self, node: str) -> None:
        """Warn how a node is restricted after a wrong result, once for each kind of restriction. Raises StateError."""
        restriction = self._context.queue.node_restrictions().get(node)
        if not restriction or (node, restriction.distrusted) in self._reported:
            return
        self._reported.add((node, restriction.distrusted))
        if restriction.distrusted:  # it has returned too many wrong results
            effect = f"in quarantine until `gridtui job undrain {node}`"
        else:
            effect = "it now gets one job at a time"
        self._context.on_warning(node, f"{restriction.why}; {effect}")
