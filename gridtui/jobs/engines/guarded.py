"""Contain the errors of third-party engines, so that a failure on one node does not affect the others.

An unexpected exception becomes an EngineError or an empty result, and is reported once per node and method.
`protocol.py` explains the methods of an engine.

An *engine* runs jobs on nodes, and an *attempt* is one run of a job. A *self-placing* engine is a scheduler, such as
Slurm, that chooses the nodes itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import cast

from ..._base.compat import EngineAdapter
from ...errors import EngineError, GridtuiError, OutputError, SshError, UsageError
from ...model import clean
from ..model import AttemptKey, AttemptReport, EngineNode, Spec, StartRequest, UnfetchedFiles
from .protocol import Engine, NodeCapabilities, Reservation

RESTART_DELAY = 5.0
"""Seconds before `changes` is restarted after an error."""
MAX_WARNINGS = 1000

WarningCallback = Callable[[str | None, str], None]
"""Receives a node (None if no single node is affected) and a one-line message."""


class GuardedEngine:
    """Wraps an engine, so that it raises only SshError, EngineError and OutputError.

    It also supplies a default for each optional member that the engine lacks.
    """

    def __init__(self, engine: Engine, on_warning: WarningCallback, name: str = "") -> None:
        """`name` is the registered name, which may differ from the engine's own."""
        self.name = name or engine.name
        self._engine = cast("Engine", EngineAdapter(engine))  # also accepts the member names of earlier releases
        self._on_warning = on_warning
        self.unguarded = engine
        """The engine itself, for what the protocol does not cover."""
        self.surveys = 0
        """The number of running queries about idle nodes. While there are any, the dispatcher stays connected to them.

        dispatch/survey.py does the counting.
        """
        self._reported: set[tuple[str, str]] = set()
        """The pairs of node and method that have had a warning."""

    @property
    def self_placing(self) -> bool:
        return self._engine.self_placing

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        with suppress(SshError, EngineError), self._translate_errors("inputs"):
            return await self._engine.inputs(spec)
        return {}

    async def start(self, requests: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        nodes = {request.node for request in requests}
        with self._translate_errors("start", *nodes):
            return await self._engine.start(requests)

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        with self._translate_errors("poll", node):
            return await self._engine.poll(node, keys)

    async def has_attempts(self, node: str) -> bool:
        """Whether the node has attempts of this queue. True if the engine cannot tell."""
        has_attempts = getattr(self._engine, "has_attempts", None)
        if has_attempts is None:
            return True
        with self._translate_errors("has_attempts", node):
            return bool(await has_attempts(node))

    async def disconnect(self, node: str) -> None:
        disconnect = getattr(self._engine, "disconnect", None)
        if disconnect is not None:
            with self._translate_errors("disconnect", node):
                await disconnect(node)

    def capabilities(self, node: str) -> NodeCapabilities | None:
        with suppress(SshError, EngineError), self._translate_errors("capabilities", node):
            return self._engine.capabilities(node)
        return None

    @property
    def progress(self) -> Mapping[AttemptKey, str]:
        """Progress messages of starting attempts."""
        messages: Mapping[AttemptKey, str] = getattr(self._engine, "progress", {})
        return dict(messages)

    def last_error(self, node: str) -> str:
        """Return why a reachable node cannot start jobs, or "" if unknown."""
        get_error: Callable[[str], str] = getattr(self._engine, "last_error", lambda _: "")
        with suppress(SshError, EngineError), self._translate_errors("last_error", node):
            return clean(get_error(node), 300)
        return ""

    def is_probing(self, node: str) -> bool:
        """Whether `last_error` only says that the node is still testing its sandboxes, which ends by itself."""
        is_probing = getattr(self._engine, "is_probing", None)
        return is_probing is not None and bool(is_probing(node))

    @property
    def can_hold(self) -> bool:
        return bool(getattr(self._engine, "can_hold", True))

    @property
    def can_drain(self) -> bool:
        return hasattr(self._engine, "drain")

    @property
    def ignores_nodes(self) -> bool:
        """Whether one call to the engine covers attempts on all nodes.

        A self-placing engine without `list_nodes` may be written for an earlier release, and need a call per node.
        """
        return self.self_placing and hasattr(self._engine, "list_nodes")

    def address(self, node: str) -> str:
        """Return the argument `node` for a call about attempts on this node: "" if one call covers all nodes."""
        return "" if self.ignores_nodes else node

    async def validate(self, request: StartRequest) -> UsageError | None:
        """Return why the job can never run, or None if the engine knows no reason."""
        validate = getattr(self._engine, "validate", None)
        if validate is not None:
            with self._translate_errors("validate"):
                try:
                    await validate(request)
                except UsageError as error:
                    return error
        return None

    async def list_nodes(self) -> Sequence[EngineNode] | None:
        """Return the scheduler's nodes, or None if the engine cannot list them."""
        list_nodes = getattr(self._engine, "list_nodes", None)
        if list_nodes is None:
            return None
        with self._translate_errors("list_nodes"):
            return list(await list_nodes())

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        """Close a node to new jobs, or open it if `drained` is false. Does nothing unless `can_drain`."""
        drain = getattr(self._engine, "drain", None)
        if drain is not None:
            with self._translate_errors("drain", node):
                await drain(node, drained, reason)

    async def changes(self) -> AsyncIterator[AttemptReport]:
        """Yield the engine's unsolicited reports. After an error, wait and ask the engine for them again."""
        while True:
            with suppress(SshError, EngineError), self._translate_errors("changes"):
                async for report in self._engine.changes():
                    yield report
                return  # the engine was closed
            await asyncio.sleep(RESTART_DELAY)

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        with self._translate_errors("terminate", node):
            await self._engine.terminate(node, keys, grace=grace)

    async def interrupt(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        """Interrupt attempts as Ctrl-C does. If the engine cannot do that, terminate them."""
        with self._translate_errors("terminate", node):
            interrupt = getattr(self._engine, "interrupt", self._engine.terminate)
            await interrupt(node, keys, grace=grace)

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        with self._translate_errors("freeze", node):
            await self._engine.freeze(node, keys, frozen)

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        with self._translate_errors("read", node):
            return await self._engine.read(node, key, offset, limit)

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        with self._translate_errors("fetch", node):
            return await self._engine.fetch(node, key, patterns, into, log, limit)

    async def fetch_checkpoint(self, node: str, key: AttemptKey) -> None:
        """Fetch the files that an attempt has saved for its next run, if the engine can do that."""
        fetch = getattr(self._engine, "fetch_checkpoint", None)
        if fetch is not None:
            with self._translate_errors("fetch_checkpoint", node):
                await fetch(node, key)

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        """List the files that an attempt has left on its node. The list is empty if the engine cannot tell."""
        files = getattr(self._engine, "files", None)
        if files is None:
            return UnfetchedFiles()
        with self._translate_errors("files", node):
            unfetched_files: UnfetchedFiles = await files(node, key)
            return unfetched_files

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Stop reporting attempts, but keep their files. If the engine cannot do that, remove them."""
        with self._translate_errors("keep", node):
            keep = getattr(self._engine, "keep", self._engine.remove)
            await keep(node, keys)

    async def reserve(self, node: str, reservation: Reservation) -> None:
        """Set resources aside on a node for waiting jobs, if the engine can do that."""
        reserve = getattr(self._engine, "reserve", None)
        if reserve is not None:
            with self._translate_errors("reserve", node):
                await reserve(node, reservation)

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        with self._translate_errors("remove", node):
            await self._engine.remove(node, keys)

    async def close(self) -> None:
        with suppress(SshError, EngineError), self._translate_errors("close"):
            await self._engine.close()

    @contextmanager
    def _translate_errors(self, method: str, *nodes: str) -> Iterator[None]:
        """Turn an unexpected exception of the engine's `method` into an EngineError, and warn about these nodes."""
        try:
            yield
        except SshError, EngineError, OutputError:
            raise
        except Exception as error:  # third-party code may raise anything
            message = self._describe_error(method, error)
            for node in nodes or ("",):
                self._warn_once(node, method, message)
            raise EngineError(message) from error

    def _describe_error(self, method: str, error: Exception) -> str:
        if isinstance(error, GridtuiError):
            reason = str(error)
        else:
            error_type = type(error).__name__
            reason = f"{method}: {error_type}: {error}"
        return f"the engine {self.name} failed: " + clean(reason, 500)

    def _warn_once(self, node: str, method: str, message: str) -> None:
        """Pass on a warning, unless this node and method have had one. `node` is "" if no single node is affected."""
        if (node, method) not in self._reported and len(self._reported) < MAX_WARNINGS:
            self._reported.add((node, method))
            self._on_warning(node or None, message)
