"""Wait for a condition instead of sleeping.

`until` returns the condition's first true value. After `timeout` seconds it fails with `explain`: a text, or a function
that is called then.
"""

import asyncio
import inspect
import time

TIMEOUT = 50
"""Generous for a busy machine, but shorter than the `sleep 60` with which tests stand in for an endless command."""


def until(condition, explain="", timeout=TIMEOUT):
    __tracebackhide__ = True
    began = asked = time.monotonic()
    while not (found := condition()):
        time.sleep(_choose_pause(began, asked, explain, timeout))
        asked = time.monotonic()
    return found


async def async_until(condition, explain="", timeout=TIMEOUT):
    """The same in an event loop. The condition may return an awaitable."""
    __tracebackhide__ = True
    began = asked = time.monotonic()
    while not (found := await answer if inspect.isawaitable(answer := condition()) else answer):
        await asyncio.sleep(_choose_pause(began, asked, explain, timeout))
        asked = time.monotonic()
    return found


def _choose_pause(began, asked, explain, timeout):
    """Ask a cheap condition often, and one that starts processes rarely."""
    __tracebackhide__ = True
    now = time.monotonic()
    if now - began > timeout:
        raise AssertionError(f"not true within {timeout:g} s: {explain() if callable(explain) else explain}")
    return min(max(3 * (now - asked), 0.01), 0.5)
