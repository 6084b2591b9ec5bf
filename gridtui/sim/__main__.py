"""`python -m gridtui.sim`: serve simulated nodes until standard input closes or a signal arrives.

Prints `ready` when all nodes listen. Exits with 1 on an error and 2 on a usage error.
"""

from __future__ import annotations

import argparse
import asyncio
import selectors
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from .._base import gc_policy
from .process import READY
from .server import CYCLE, serve


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the simulator with these command-line arguments, and return the exit status."""
    options = _parser().parse_args(arguments)
    try:
        asyncio.run(_serve(options))
    except (OSError, ValueError) as error:
        sys.stderr.write(f"cannot simulate {options.nodes} nodes: {error}\n")
        return 1
    return 0


async def _serve(options: argparse.Namespace) -> None:
    """Serve the nodes, print `ready`, and wait until a signal arrives or standard input closes."""
    task = asyncio.current_task()
    assert task
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, task.cancel)
    await _watch_input(task.cancel)
    # Every shutdown is a cancellation, so it is just as prompt during startup.
    with suppress(asyncio.CancelledError):
        async with serve(
            options.nodes,
            options.folder,
            seed=options.seed,
            calm=options.calm,
            with_local=options.with_local,
            cycle=options.cycle,
        ):
            sys.stdout.buffer.write(READY)
            sys.stdout.flush()
            await asyncio.Event().wait()


async def _watch_input(on_close: Callable[[], object]) -> None:
    """Call `on_close` when standard input closes, which means that the parent has exited."""

    class InputWatcher(asyncio.Protocol):
        def connection_lost(self, exc: Exception | None) -> None:
            on_close()

    # A regular file, /dev/null or a closed descriptor cannot be watched; only a signal stops the process then.
    with suppress(ValueError, OSError, TypeError):
        # Try it with a selector of our own first. asyncio registers it only later, where we could not catch the error.
        with selectors.DefaultSelector() as trial:
            trial.register(sys.stdin, selectors.EVENT_READ)
        await asyncio.get_running_loop().connect_read_pipe(InputWatcher, sys.stdin)


def _cycle(text: str) -> tuple[float, float]:
    """Parse `UP:DOWN`, two positive numbers of seconds. Raises ValueError."""
    up, _, down = text.partition(":")
    seconds = (float(up), float(down))
    if min(seconds) <= 0:
        raise ValueError(text)
    return seconds


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m gridtui.sim",
        description="Serve simulated SSH nodes on loopback addresses until standard input closes.",
        allow_abbrev=False,
    )
    parser.add_argument("--nodes", type=int, required=True, metavar="N", help="simulate N nodes")
    parser.add_argument(
        "--folder", type=Path, required=True, metavar="DIR", help="write inventory and keys to DIR (mode 0700)"
    )
    parser.add_argument(
        "--seed", type=int, default=0, metavar="S", help="generate the nodes from this seed (default 0)"
    )
    parser.add_argument("--calm", action="store_true", help="simulate no faults")
    parser.add_argument(
        "--with-local", action="store_true", help="add this machine to the inventory, as `this-machine`"
    )
    parser.add_argument(
        "--cycle",
        type=_cycle,
        default=CYCLE,
        metavar="UP:DOWN",
        help="set the rebooting node's seconds up and down (40:20)",
    )
    return parser


if __name__ == "__main__":
    gc_policy.apply()
    sys.exit(main())
