"""Run one URL or port check within its time limit, and turn what it has seen into a result."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from ..._base.lazy import import_in_steps
from ...errors import SshError
from ...model import CustomCheck, Node, Reading, State, duration
from ...model.metrics import CERTIFICATE_DAYS, CHECK
from ..probes.commands import Result
from .dialer import CheckFailure, Dialer

if TYPE_CHECKING:
    from ...ssh import Pool
    from .pages import PageVisit
    from .tls import Expiry

_DAY = 86400.0


async def run_outside_check(check: CustomCheck, node: Node, pool: Pool) -> Result:
    """Run a check that has a `target`. A failure is part of the result.

    Its metrics are `check.NAME` for the state, `check.NAME.time`, and for HTTPS `check.NAME.cert_days`.
    """
    assert check.target
    dialer = Dialer(node, pool)
    visit = None
    if check.target.url:
        await import_in_steps("h11", "anyio", "httpcore2")
        from .pages import PageVisit

        visit = PageVisit(check.target, dialer)

    details: dict[str, Reading] = {}
    try:
        answer, seconds = await _ask(check, dialer, visit)
    except CheckFailure as failure:
        state = failure.state
        text = f"{dialer.place}: {failure}" if dialer.place else str(failure)
    else:
        state = State.OK
        text = f"{answer} in {_format_time(seconds)}"
        details["time"] = Reading(seconds, f"check {check.name}: the answer takes {_format_time(seconds)}")
    if visit and visit.has_arrived and visit.expiry:
        place = visit.expiry_place if visit.was_redirected else ""
        details[CERTIFICATE_DAYS] = _read_expiry(check, visit.expiry, place)

    subject = f"check {check.name} cannot run" if state is State.UNKNOWN else f"check {check.name}"
    readings = {check.name: Reading(float(state), f"{subject}: {text}")}
    for label, reading in details.items():
        readings[f"{check.name}.{label}"] = reading
    values = {f"{CHECK}.{name}": reading.value for name, reading in readings.items()}
    return Result(readings=readings, values=values, has_reached_node=dialer.has_reached_node)


async def _ask(check: CustomCheck, dialer: Dialer, visit: PageVisit | None) -> tuple[str, float]:
    """Return a description of the service's answer, and the seconds that it took. Raises CheckFailure."""
    assert check.target
    started = time.monotonic()
    try:
        async with asyncio.timeout(check.timeout):
            if visit:
                answer = await visit.run()
                return answer, visit.seconds
            async with dialer.connect(None, check.target.port) as stream:
                await stream.confirm()
            return "connected", time.monotonic() - started
    except TimeoutError:
        limit = duration(check.timeout)
        if dialer.is_resolving:
            raise CheckFailure(f"no name server answers this machine within {limit}", State.UNKNOWN) from None
        if dialer.is_logging_in:
            raise CheckFailure(f"no login to its jump host within {limit}", State.UNKNOWN) from None
        if visit and visit.status:
            raise CheckFailure(f"the page did not end within {limit}") from None
        raise CheckFailure(f"no answer within {limit}") from None
    except SshError as error:
        raise CheckFailure(str(error), State.UNKNOWN) from None
    except ValueError:  # a server can redirect to a host name that the libraries for names and TLS reject
        raise CheckFailure("invalid host name") from None


def _read_expiry(check: CustomCheck, expiry: Expiry, place: str) -> Reading:
    """Return the days until a certificate expires. `place` names its server, unless that goes without saying."""
    days = (expiry.time - time.time()) / _DAY
    subject = "the certificate" if expiry.ca_name is None else f"the certificate of the CA `{expiry.ca_name}`"
    if place:
        subject = f"{place}: {subject}"
    remaining = f"{round(days)} days" if days >= 2 else duration(days * _DAY)
    date = time.strftime("%Y-%m-%d", time.localtime(expiry.time))
    return Reading(round(days, 2), f"check {check.name}: {subject} expires in {remaining}, on {date}")


def _format_time(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
