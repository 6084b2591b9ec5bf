"""Time limits in a task that is being cancelled."""

import asyncio

import pytest

from gridtui._base.cancellation import time_limit


@pytest.fixture(params=["current", "3.11.2"], autouse=True)
def python(request, monkeypatch):
    leave = asyncio.Timeout.__aexit__

    async def leave_like_3_11_2(self, *error):
        try:
            await leave(self, *error)
        except TimeoutError:
            if not asyncio.current_task().cancelling():
                raise

    if request.param == "3.11.2":
        monkeypatch.setattr(asyncio.Timeout, "__aexit__", leave_like_3_11_2)


@pytest.mark.parametrize(
    ("seconds", "cancellations", "outcome"), [(0, 1, TimeoutError), (60, 2, asyncio.CancelledError)]
)
async def test_a_limit_during_cleanup(seconds, cancellations, outcome):
    async def clean_up():
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Future()
        with pytest.raises(outcome):
            async with time_limit(seconds):
                await asyncio.Future()

    task = asyncio.create_task(clean_up())
    for _ in range(cancellations):
        await asyncio.sleep(0)
        task.cancel()
    await task
