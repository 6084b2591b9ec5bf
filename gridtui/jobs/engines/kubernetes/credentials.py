"""Run the credential plug-in of a kubeconfig (client.authentication.k8s.io), once for all requests that need it."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import AsyncGenerator
from typing import Any

import httpx2

from ...._base import platform
from ...._base.cancellation import time_limit
from ....errors import ConnectError
from ....model import clean
from ....ssh import children

TIMEOUT = 120.0
"""Seconds; a plug-in may wait for a login in the browser."""


class PluginAuth(httpx2.Auth):
    """A token goes into each request, a certificate into new connections. Both are renewed when the server rejects them."""

    def __init__(self, plugin: dict[str, Any], tls: ssl.SSLContext) -> None:
        info = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": False}}
        self._argv = [plugin["command"], *(plugin.get("args") or ())]
        self._env = {pair["name"]: pair["value"] for pair in plugin.get("env") or ()}
        self._env["KUBERNETES_EXEC_INFO"] = json.dumps(info)
        self._tls = tls
        self._run: asyncio.Task[str] | None = None

    async def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        rejected = None
        for _ in range(2):
            run = self._run
            if run is None or run is rejected or (run.done() and (run.cancelled() or run.exception())):
                run = self._run = asyncio.create_task(self._fetch())
            token = await asyncio.shield(run)
            if token:
                request.headers["Authorization"] = f"Bearer {token}"
            if (yield request).status_code != 401:
                return
            rejected = run

    async def _fetch(self) -> str:
        name = f"the credential plug-in {clean(self._argv[0], 200)}"
        try:
            process = await children.start(self._argv, os.environ | self._env)
            try:
                async with time_limit(TIMEOUT):
                    output, errors = await process.communicate()
            finally:
                if process.returncode is None:
                    await children.terminate(process, grace=0.5)
            if process.returncode:
                raise ConnectError(f"{name} failed: {clean(errors.strip(), 300) or process.returncode}")
            status = json.loads(output)["status"]
            if not status.get("clientCertificateData"):
                return str(status["token"])
            with platform.open_unnamed_file() as certificate, platform.open_unnamed_file() as key:
                for file, text in ((certificate, status["clientCertificateData"]), (key, status["clientKeyData"])):
                    file.write(text.encode())
                    file.seek(0)
                self._tls.load_cert_chain(f"/dev/fd/{certificate.fileno()}", f"/dev/fd/{key.fileno()}")
            return str(status.get("token") or "")
        except (ValueError, KeyError, TypeError, AttributeError, ssl.SSLError):  # the text would show secrets
            raise ConnectError(f"{name} returned neither a token nor a certificate with its key") from None
        except OSError as error:
            raise ConnectError(f"cannot run {name}: {error.strerror or 'no answer'}") from None
