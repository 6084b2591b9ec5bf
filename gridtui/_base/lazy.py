"""Load modules only when they are needed, because `check` runs every minute and the dashboard must paint at once."""

from __future__ import annotations

import sys
from importlib import import_module


def export_lazily(package: str, **modules: str) -> None:
    """Let a package import the names of each of its `modules` on first use. A module's own name stands for the module."""
    namespace = vars(sys.modules[package])
    homes = {name: module for module, names in modules.items() for name in names.split()}

    def load(name: str) -> object:
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module = import_module(f".{homes[name]}", package)
        namespace[name] = module if name == homes[name] else getattr(module, name)
        return namespace[name]

    namespace.update(__getattr__=load, __dir__=lambda: [*{*namespace, *homes}])


async def import_in_steps(*names: str) -> None:
    """Import modules one by one, and let keys and timers be handled in between.

    A thread would be smoother, but Python locks a module before its package, so two importing threads can deadlock.
    """
    import asyncio

    for name in names:
        import_module(name)
        await asyncio.sleep(0.001)
