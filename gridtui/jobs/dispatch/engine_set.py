"""The engines that one dispatcher or one operation uses, each created on first use."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from typing import NoReturn, Self

from ...errors import EngineError, UsageError
from ...model import NOTHING
from ...model.engines import SSH_ENGINE
from .. import engines
from ..engines.guarded import GuardedEngine, WarningCallback
from ..model import AttemptReport


class EngineSet:
    """Engines by name. Leaving its context closes those that it created."""

    def __init__(
        self,
        create: Callable[[str], engines.Engine],
        default: str,
        on_warning: WarningCallback,
        borrowed: Mapping[str, GuardedEngine] = NOTHING,
    ) -> None:
        """`create` makes the engine of a name, and `default` is the setting `jobs.engine`.

        `borrowed` has the `loaded` engines of a running dispatcher, whose connections are reused while it runs.
        """
        self._create = create
        self.default = default
        self._on_warning = on_warning
        self._borrowed = borrowed
        self.loaded: dict[str, GuardedEngine] = {}

    def get(self, name: str) -> GuardedEngine:
        """Return the engine of this name. Raises UsageError if it cannot be loaded.

        An old release has stored attempts without an engine. For their empty name, the likeliest engine is returned.
        """
        name = name or self.earlier_engines()[0]
        if name in self._borrowed:
            return self._borrowed[name]
        if name not in self.loaded:
            self.loaded[name] = GuardedEngine(self._create(name), self._on_warning, name)
        return self.loaded[name]

    def get_or_unavailable(self, name: str) -> GuardedEngine:
        """Like `get`, but an engine that cannot be loaded behaves like an unavailable scheduler."""
        try:
            return self.get(name)
        except UsageError as error:
            reason = "; ".join(part for part in (str(error), error.hint) if part)
            return GuardedEngine(_UnloadableEngine(name, reason), self._on_warning)

    def earlier_engines(self) -> list[str]:
        """Return the engines that may have an attempt which was stored without its engine, the likeliest first.

        Queues before version 4 did not store the engine. At that time, it could only be `ssh` or a plug-in, which is an
        engine of another package.
        """
        plugins = engines.find_plugins()
        # A plug-in may have the name of a built-in engine. An unknown name counts as a plug-in that is missing.
        is_default_a_plugin = self.default in plugins or self.default not in engines.BUILT_IN
        likeliest = self.default if is_default_a_plugin else SSH_ENGINE
        return list(dict.fromkeys([likeliest, SSH_ENGINE, *plugins]))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        closing = [engine.close() for engine in self.loaded.values()]
        self.loaded.clear()
        await asyncio.gather(*closing)


class _UnloadableEngine:
    """Fails every call with the reason why the real engine cannot be loaded."""

    self_placing = True

    def __init__(self, name: str, reason: str) -> None:
        self.name = name
        self._reason = reason

    def capabilities(self, node: str) -> None:
        return None

    def changes(self) -> AsyncIterator[AttemptReport]:
        raise EngineError(self._reason)

    async def _fail(self, *args: object, **kwargs: object) -> NoReturn:
        raise EngineError(self._reason)

    inputs = _fail
    start = _fail
    poll = _fail
    terminate = _fail
    freeze = _fail
    read = _fail
    fetch = _fail
    remove = _fail
    close = _fail
    list_nodes = _fail
    drain = _fail
