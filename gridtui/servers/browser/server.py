"""The web server: on loopback, for browsers that know its token."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import aiohttp_jinja2
from aiohttp import web
from aiohttp.typedefs import Handler
from textual_serve.server import Server, to_int

from ...errors import GridtuiError
from .session import EXIT_TIMEOUT, BrowserSession, format_notice

ADDRESS = "127.0.0.1"
MAX_SESSIONS = 8
"""The most tabs that may be open. Each is a process that may have its own connections to all nodes."""
_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]{1,5})?")
"""The accepted values of the header `Host`, with any port, for `ssh -L`.

Another name may belong to a foreign site that makes it resolve to loopback (DNS rebinding).
"""
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src data:; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class BrowserServer(Server):
    """Runs `argv` for each browser tab. `warn` gets one line for each dashboard that fails."""

    def __init__(self, argv: Sequence[str], warn: Callable[[str], None]) -> None:
        # The base class gets an empty shell command, because our sessions run `argv` instead.
        super().__init__("", ADDRESS, templates_path=Path(__file__).parent)
        self._argv = argv
        self._warn = warn
        self._token = secrets.token_urlsafe(32)
        """The secret in the URL. A browser that shows it gets the cookie."""
        self._cookie = secrets.token_urlsafe(32)
        self._cookie_name = f"gridtui-{secrets.token_hex(4)}"  # servers on all ports of a host share its cookies
        self._sockets: set[web.WebSocketResponse] = set()

    @contextlib.asynccontextmanager
    async def listen(self, port: int) -> AsyncIterator[str]:
        """Serve for the duration of the context, which gets the URL with the token. Raises GridtuiError."""
        runner = await self._create_runner()
        try:
            try:
                await web.TCPSite(runner, ADDRESS, port).start()
            except OSError as error:
                reason = os.strerror(error.errno or 0).lower()
                raise GridtuiError(
                    f"cannot listen on {ADDRESS}:{port}: {reason}",
                    hint="fix: `gridtui serve --port 0` takes a free port",
                ) from None
            _, actual_port = runner.addresses[0]
            yield f"http://{ADDRESS}:{actual_port}/?token={self._token}"
        finally:
            await runner.cleanup()

    async def _create_runner(self) -> web.AppRunner:
        """Set up the web application of textual-serve, with our script, access rules and headers."""
        log = logging.getLogger("textual-serve")
        log.disabled = True  # aiohttp quotes invalid requests, which may contain the token

        app = await self._make_app()
        app.router.add_get("/page.js", _send_script)
        app.middlewares.append(self._check_access)
        app.on_response_prepare.append(_add_headers)

        runner = web.AppRunner(app, access_log=None, logger=log, shutdown_timeout=EXIT_TIMEOUT + 5)
        await runner.setup()
        return runner

    async def on_startup(self, app: web.Application) -> None:
        """Print no banner."""

    async def on_shutdown(self, app: web.Application) -> None:
        """Close the websockets, which ends their dashboards."""
        await asyncio.gather(*(socket.close() for socket in self._sockets if socket.prepared))

    @web.middleware
    async def _check_access(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Pass a request on only if its host, origin and cookie are right. The URL with the token sets the cookie."""
        host = request.headers.get("Host", "")
        if not _LOOPBACK.fullmatch(host):
            return _refuse(f"invalid host name: use {ADDRESS} or localhost")

        # SameSite ignores ports, so a page from another local port sends the cookie too.
        origin = request.headers.get("Origin")
        # Browsers omit the origin when they simply load a page, but never when they open the websocket, `/ws`.
        must_check_origin = bool(origin) or request.path == "/ws"
        if must_check_origin and origin != f"http://{host}":
            return _refuse("invalid origin: only the dashboard's own page may connect")

        if request.path == "/" and _matches(request.query.get("token", ""), self._token):
            response = web.Response(status=303, headers={"Location": "/"})  # takes the token out of the address bar
            response.set_cookie(self._cookie_name, self._cookie, httponly=True, samesite="Strict")
            return response
        if not _matches(request.cookies.get(self._cookie_name, ""), self._cookie):
            return _refuse("missing or invalid token: open the whole URL that `gridtui serve` printed")
        return await handler(request)

    async def handle_index(self, request: web.Request) -> web.Response:
        return aiohttp_jinja2.render_template("page.html", request, {"host": request.host})

    async def handle_websocket(self, request: web.Request) -> web.WebSocketResponse:
        """Run one dashboard for as long as the websocket of its tab is open."""
        socket = web.WebSocketResponse(heartbeat=15, timeout=2)
        if len(self._sockets) >= MAX_SESSIONS:
            # Accept the websocket only to send the notice. If we refused it, the page could not show the reason.
            await socket.prepare(request)
            await socket.send_bytes(format_notice(f"cannot open more than {MAX_SESSIONS} dashboards: close a tab"))
            await socket.close()
            return socket

        session = BrowserSession(self._argv, socket, self.download_manager)
        self._sockets.add(socket)
        try:
            await socket.prepare(request)
            width = to_int(request.query.get("width", ""), default=80)
            height = to_int(request.query.get("height", ""), default=24)
            await session.start(width, height)
            await self._process_messages(socket, session)  # passes on keys and sizes, until the websocket closes
        finally:
            await session.stop()
            self._sockets.remove(socket)
        if session.error:
            self._warn(session.error)
        return socket


def _matches(given: str, secret: str) -> bool:
    """Compare in constant time. `compare_digest` would raise for text that is not ASCII."""
    return given.isascii() and secrets.compare_digest(given, secret)


def _refuse(reason: str) -> web.Response:
    return web.Response(status=403, text=f"{reason}\n")


async def _send_script(request: web.Request) -> web.FileResponse:
    return web.FileResponse(Path(__file__).with_name("page.js"))


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
