"""Compare the results of a job with `--verify`, and decide whether it needs another run.

Outputs wait in the state directory. Only an accepted result moves to the job's `into`; a wrong one stays for inspection.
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
"""Seconds."""
_NOT_RUNNABLE = (126, 127)


def digest_result(spec: Spec, key: AttemptKey, directory: Path, log: Path) -> str:
    """Hash the names and contents of the outputs, or the log of a job without outputs. Blocks. Raises OSError."""
    digest = hashlib.sha256()
    own_file = ""
    if log.exists() and not spec.outputs:
        digest.update(_digest_file(log))
    elif FUNCTION_OUTPUTS[0] in spec.outputs:
        from ..functions.results import read_inline, result_file

        digest.update(repr(read_inline(log)).encode())
        own_file = result_file(key)
    for parent, directories, files in sorted(os.walk(directory)):
        for path in (Path(parent, name) for name in sorted(directories + files)):
            name = path.relative_to(directory).as_posix()
            if name == own_file:
                name = ""  # contains the attempt's number
            content = (
                b"l" + os.fsencode(path.readlink())
                if path.is_symlink()
                else b"d"
                if path.is_dir()
                else _digest_file(path)
            )
            digest.update(os.fsencode(name) + b"\0" + content + b"\0")
    return digest.hexdigest()


def _digest_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return b"f" + hashlib.file_digest(file, "sha256").hexdigest().encode()


def count_votes(rule: Verification, earlier: Sequence[Vote], vote: Vote, more_owners: bool) -> VerificationResult:
    """Decide on a job after its latest result. Each owner counts once per result."""
    votes = [*earlier, vote]
    owners = {vote.result: {other.owner for other in votes if other.result == vote.result} for vote in votes}
    if len(owners[vote.result]) >= rule.quorum:
        wrong = tuple(other for other in votes if other.result != vote.result)
        note = f"wrong result from {', '.join(vote.node for vote in wrong)}" if wrong else ""
        return VerificationResult(
            vote, ResultVerdict.CONFIRMED, note, wrong, tuple(vote.attempt for vote in earlier if vote not in wrong)
        )
    best = max(map(len, owners.values()))
    runs = len({vote.owner for vote in votes})
    nodes = ", ".join(vote.node for vote in votes)
    if more_owners and best + rule.limit - runs >= rule.quorum:
        return VerificationResult(vote, ResultVerdict.PENDING, f"{best} of {rule.quorum} results agree; ran on {nodes}")
    return VerificationResult(
        vote, ResultVerdict.UNDECIDED, f"no agreement: {best} of {rule.quorum} results agree; ran on {nodes}"
    )


class VerifyStep:
    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        self._context = context
        self._logs = logs
        self._reported: set[tuple[str, bool]] = set()
        self._owners: tuple[object, dict[str, set[str]]] = None, {}
        """The inventory's nodes, and their owners by selection."""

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
        vote = Vote(key.attempt, attempt.node, node.owner if node else f"({attempt.node})", result)
        earlier, reliable = await context.retry_locked(lambda: context.queue.results.votes(key, attempt.node))
        # Decided only now, so that a node cannot tell which of its results will be checked.
        if reliable and not earlier and random.SystemRandom().random() >= spec.verify.sample:
            return VerificationResult(vote, ResultVerdict.UNCHECKED, "")
        error_text = ""
        if spec.verify.compare and all(vote.result != result for vote in earlier):
            for other in {vote.result: vote for vote in reversed(earlier)}.values():
                status, error_text = await self._compare(spec, replace(key, attempt=other.attempt), key)
                if status in _NOT_RUNNABLE:
                    return VerificationResult(
                        vote, ResultVerdict.UNDECIDED, f"cannot run the compare command: {error_text}"
                    )
                if not status:
                    vote = vote._replace(result=other.result)
                    break
        more_owners = self._find_owners(context.fleet, spec.where) - {other.owner for other in (*earlier, vote)}
        verification = count_votes(spec.verify, earlier, vote, bool(more_owners))
        if verification.verdict is ResultVerdict.UNDECIDED and error_text:
            return replace(verification, note=f"{verification.note}; compare: {error_text}")
        return verification

    def _find_owners(self, fleet: JobView, where: str) -> set[str]:
        if self._owners[0] is not fleet.nodes:
            self._owners = fleet.nodes, {}
        known = self._owners[1]
        if where not in known:
            known[where] = {"unknown"}  # the inventory has changed since submission, so the job waits
            with contextlib.suppress(SelectionError):
                known[where] = find_owners(fleet, where)
        return known[where]

    async def _compare(self, spec: Spec, *keys: AttemptKey) -> tuple[int, str]:
        """Run the compare command, and return its exit status and last error line. A crash counts as a difference."""
        assert spec.verify
        paths = [self._logs.unverified(key) if spec.outputs else self._logs.log(key) for key in keys]
        try:
            process = await asyncio.create_subprocess_exec(
                *("/bin/sh", "-c", f'{spec.verify.compare} "$@"', "compare"),
                *(path if path.exists() else os.devnull for path in paths),
                cwd=spec.verify.directory or None,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                start_new_session=True,
            )
        except OSError as error:
            return _NOT_RUNNABLE[0], f"{error.filename}: {error.strerror}"
        try:
            _, errors = await asyncio.wait_for(process.communicate(), COMPARE_TIMEOUT)
            return await process.wait(), clean(errors.strip().rpartition(b"\n")[2], 200)
        except TimeoutError:
            return 1, f"timed out after {COMPARE_TIMEOUT:g} s"
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()

    def conclude(self, key: AttemptKey, verification: VerificationResult) -> None:
        """After a ballot is stored: delete the copies of an accepted result, and report nodes with wrong ones."""
        for number in verification.copies:
            path = self._logs.unverified(replace(key, attempt=number))
            asyncio.get_running_loop().run_in_executor(None, shutil.rmtree, path, True)
        for node in {vote.node for vote in verification.wrong}:
            with contextlib.suppress(StateError):
                state = self._context.queue.node_restrictions().get(node)
                if state and (node, state.distrusted) not in self._reported:
                    self._reported.add((node, state.distrusted))
                    effect = (
                        f"in quarantine until `gridtui job undrain {node}`"
                        if state.distrusted
                        else "it now gets one job at a time"
                    )
                    self._context.on_warning(node, f"{state.why}; {effect}")
