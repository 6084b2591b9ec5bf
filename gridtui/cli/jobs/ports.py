"""The ports that `gridtui run` forwards to a job. They are stored, so that `run --attach` forwards them again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ...errors import StateError, UsageError
from ...jobs.model import JobId
from ...jobs.shells import JobPort, read_ports, write_ports
from ...model import clean
from .. import output

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ops.forwards import PortForward


class JobForwards:
    """The forwards to one job: the stored ones, and those of the options --port in `texts`."""

    def __init__(self, fleet: FleetCore, id: JobId, texts: Sequence[str], note: Callable[[str], None]) -> None:
        self._fleet = fleet
        self._id = id
        self._note = note
        self._queue = fleet.job_system.queues.own
        self._ports = {port.target: port for port in read_ports(self._queue, id)}
        for text in texts:
            self._add(text)
        if texts:
            self._store()  # now, because the user may leave while the job waits

    def _add(self, text: str) -> None:
        from ...ops.forwards import parse_forward

        port = JobPort(*parse_forward(text))
        if port.local or port.target not in self._ports:
            self._ports[port.target] = port

    async def open(self, node: str) -> list[str]:
        """Forward the ports to a node, instead of the node of an earlier attempt. Return the local addresses."""
        if not self._ports:
            return []
        await self.close()
        addresses = []
        for port in self._ports.values():
            try:
                forward = await self._forward(node, port)
            except UsageError as error:
                self._note(output.format_error(error))
                continue
            self._note(clean(f"forwarding http://{forward.address}/ to {node}:{forward.port}"))
            self._ports[port.target] = port._replace(local=forward.local_port)
            addresses.append(forward.address)
        self._store()
        return addresses

    async def _forward(self, node: str, port: JobPort) -> PortForward:
        """Forward a port from its earlier local port if that is free, so that open tabs work again."""
        if port.local:
            try:
                return await self._fleet.forwards.add(node, f"{port.local}:{port.target}")
            except UsageError as error:
                self._note(f"{error.message}; trying another local port")
        return await self._fleet.forwards.add(node, port.target)

    async def close(self) -> None:
        if self._ports:
            await self._fleet.forwards.close()

    def _store(self) -> None:
        try:
            write_ports(self._queue, self._id, list(self._ports.values()))
        except StateError as error:
            self._note(f"--attach will not restore the ports: {output.format_error(error)}")
