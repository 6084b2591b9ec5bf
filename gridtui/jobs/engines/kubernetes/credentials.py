"""Run the credential plug-in of a kubeconfig (client.authentication.k8s.io), once for all requests that need it."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import AsyncGenerator
from http import HTTPStatus
from typing import Any

import httpx2

from ...._base import platform
from ....errors import ConnectError
from ....model import clean
from ....ssh import children

TIMEOUT = 120.0
"""Seconds for which a plug-in may run. It may wait for a login in the browser."""


class PluginAuth(httpx2.Auth):
    """Authenticates requests with the token or the client certificate that a credential plug-in prints.

    A token goes into each request, a certificate into new connections. Both are renewed when the server rejects them.
    `plugin` is the section `exec` of a kubeconfig's user, and `tls` is the context that the HTTP client uses.
    """

    def __init__(self, plugin: dict[str, Any], tls: ssl.SSLContext) -> None:
        # The protocol passes this request to the plug-in in a variable. It tells the plug-in not to read input.
        exec_request = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": False}}
        self._argv = [plugin["command"], *(plugin.get("args") or ())]
        self._env = {pair["name"]: pair["value"] for pair in plugin.get("env") or ()}
        self._env["KUBERNETES_EXEC_INFO"] = json.dumps(exec_request)
        self._tls = tls
        self._login: asyncio.Task[str] | None = None
        """The latest run of the plug-in. All requests share its result."""

    async def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        """Let httpx send the request with credentials. If the server rejects them, get new ones and try once more."""
        rejected_login = None
        for _ in range(2):
            login = self._login
            if login is None or login is rejected_login or _has_failed(login):
                login = asyncio.create_task(self._log_in())
                self._login = login
            token = await asyncio.shield(login)  # other requests may wait for it, so never cancel it
            if token:
                request.headers["Authorization"] = f"Bearer {token}"

            response = yield request  # httpx sends it, and resumes us with the response
            if response.status_code != HTTPStatus.UNAUTHORIZED:
                return
            rejected_login = login

    async def _log_in(self) -> str:
        """Run the plug-in, and load its certificate if it has one. Return its token, or "". Raises ConnectError."""
        name = "the credential plug-in " + clean(self._argv[0], 200)
        try:
            output = await self._run_plugin(name)
            status = json.loads(output)["status"]
            if not status.get("clientCertificateData"):
                return str(status["token"])
            self._load_certificate(status["clientCertificateData"], status["clientKeyData"])
            return str(status.get("token") or "")
        except ValueError, KeyError, TypeError, AttributeError, ssl.SSLError:
            # Leave out the original error, because it may quote the plug-in's output, which has secrets.
            raise ConnectError(f"{name} returned neither a token nor a certificate with its key") from None
        except OSError as error:  # also a timeout
            reason = error.strerror or "no answer"
            raise ConnectError(f"cannot run {name}: {reason}") from None

    async def _run_plugin(self, name: str) -> bytes:
        """Return the plug-in's output. If it fails, raise ConnectError, with `name` for the plug-in in the message."""
        process = await children.start(self._argv, os.environ | self._env)
        try:
            async with asyncio.timeout(TIMEOUT):
                output, errors = await process.communicate()
        finally:
            if process.returncode is None:
                await children.terminate(process, grace=0.5)
        if process.returncode:
            reason = clean(errors.strip(), 300) or process.returncode
            raise ConnectError(f"{name} failed: {reason}")
        return output

    def _load_certificate(self, certificate: str, key: str) -> None:
        """Use a client certificate and its key, both as PEM text, for new connections.

        `ssl` reads them only from files. So it gets temporary files without a name, through /dev/fd.
        """
        with platform.open_unnamed_file() as certificate_file, platform.open_unnamed_file() as key_file:
            for file, text in ((certificate_file, certificate), (key_file, key)):
                file.write(text.encode())
                file.seek(0)
            self._tls.load_cert_chain(f"/dev/fd/{certificate_file.fileno()}", f"/dev/fd/{key_file.fileno()}")


def _has_failed(task: asyncio.Task[str]) -> bool:
    if not task.done():
        return False
    return task.cancelled() or task.exception() is not None
