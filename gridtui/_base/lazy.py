"""Load modules only when they are needed, because `check` runs every minute and the dashboard must paint at once."""

from __future__ import annotations

import sys
from importlib import import_module


def export_lazily(package: str, **modules: str) -> None:
    """Let a package import the names of its modules on first use.

    Each keyword is a module, and its value lists the names, as in `server="Simulation serve"`. If a module's own name
    is in its list, that name stands for the module itself.
    """
    namespace = vars(sys.modules[package])
    module_by_name = {}
    for module_name, names in modules.items():
        for name in names.split():
            module_by_name[name] = module_name

    def load(name: str) -> object:
        if name not in module_by_name:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module_name = module_by_name[name]
        module = import_module(f".{module_name}", package)
        value = module if name == module_name else getattr(module, name)
        namespace[name] = value  # so that Python does not call `load` for it again
        return value

    def list_names() -> list[str]:
        return list({*namespace, *module_by_name})

    # Python calls a module's `__getattr__` for each name that the module lacks, and its `__dir__` for `dir` (PEP 562).
    namespace.update(__getattr__=load, __dir__=list_names)


async def import_in_steps(*names: str) -> None:
    """Import modules one by one, and let keys and timers be handled in between.

    A thread would be smoother, but Python locks a module before its package, so two importing threads can deadlock.
    """
    import asyncio

    for name in names:
        import_module(name)
        await asyncio.sleep(0.001)
