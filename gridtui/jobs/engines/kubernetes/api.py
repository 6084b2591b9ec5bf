"""Talk to the API server that a kubeconfig names.

lightkube supplies TLS and authentication, except for credential plug-ins. Requests use its HTTP client directly: its typed client cannot delete by label, hides the end
of a watch, and blocks the event loop on the files of an exec. An unavailable server, node or login raises ConnectError.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import ssl
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import quote

from ...._base.cancellation import time_limit
from ....errors import ConnectError, EngineError, OutputError
from ....model import clean
from ....settings import KubernetesSettings

if TYPE_CHECKING:
    import httpx2

Json = dict[str, Any]

PAGE_SIZE = 200
TIMEOUT = 40.0
WATCH_SECONDS = 30
"""The server ends a watch after this time, so a longer silence means a dead connection."""
EXEC_TIMEOUT = 600.0
"""Seconds without data from a command."""
MAX_TRIES = 5
CHUNK_SIZE = 256 << 10
GROUPS = {"jobs": "batch", "networkpolicies": "networking.k8s.io", "selfsubjectaccessreviews": "authorization.k8s.io"}
_FILE_FIELDS = {"certificate-authority", "client-certificate", "client-key", "tokenFile"}


class KubeconfigError(EngineError):
    """The client is missing or cannot be configured."""


class ApiRefusal(EngineError):
    """The server rejected a request and changed nothing."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(f"Kubernetes: {message}")
        self.code = code


@contextlib.contextmanager
def tolerate(*codes: int) -> Iterator[None]:
    """Ignore refusals with these HTTP status codes."""
    try:
        yield
    except ApiRefusal as error:
        if error.code not in codes:
            raise


@dataclass(frozen=True, slots=True)
class ApiSession:
    http: httpx2.AsyncClient
    context: str
    namespace: str
    extensions: Json


def _merge_kubeconfigs(paths: Sequence[Path]) -> Json:
    """Merge files as kubectl does: the first definition wins, and paths are relative to their file."""
    import yaml

    merged: Json = {"current": "", "context": {}, "cluster": {}, "user": {}}
    for path in paths:
        try:
            document = yaml.safe_load(path.read_bytes()) or {}
        except yaml.YAMLError:  # its message quotes the file, which has secrets
            raise ValueError("not YAML") from None
        merged["current"] = merged["current"] or document.get("current-context")
        for kind in ("context", "cluster", "user"):
            for entry in document.get(f"{kind}s") or ():
                fields = entry.get(kind) or {}
                fields |= {name: str(path.parent / fields[name]) for name in _FILE_FIELDS if fields.get(name)}
                if "/" in (fields.get("exec") or {}).get("command", ""):
                    fields["exec"]["command"] = str(path.parent / fields["exec"]["command"])
                merged[kind].setdefault(entry["name"], fields)
    return merged


def open_session(kubeconfig: str, context: str, namespace: str) -> ApiSession:
    """Read the kubeconfig; never use a pod's own credentials. Blocks. Raises KubeconfigError."""
    try:
        import httpx2
        import msgspec
        from lightkube import ConfigError
        from lightkube.config import client_adapter, models
        from lightkube.config.kubeconfig import SingleConfig
    except ImportError:
        from ...._base.extras import describe_missing

        raise KubeconfigError(describe_missing("kubernetes")) from None
    source = kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config"
    paths = [Path(name).absolute() for name in map(os.path.expanduser, source.split(":")) if os.path.exists(name)]
    if not paths:
        raise KubeconfigError(f"cannot find kubeconfig {source}", hint="set jobs.kubernetes.kubeconfig or $KUBECONFIG")
    try:
        merged = _merge_kubeconfigs(paths)
        context = context or merged["current"] or ""
        if context not in merged["context"]:
            raise ValueError(f"unknown context {context!r}; set jobs.kubernetes.context")
        chosen = merged["context"][context]
        cluster = merged["cluster"][chosen["cluster"]]
        user = merged["user"][chosen["user"]]
        if cluster.get("insecure-skip-tls-verify") or not cluster["server"].startswith("https://"):
            raise ValueError("the server is not verified; use https and certificate-authority")
        if user.get("as"):
            raise ValueError("impersonation (`as`) is not supported")
        if not re.fullmatch(r"[a-z0-9-]{1,63}", namespace := namespace or chosen.get("namespace") or "default"):
            raise ValueError(f"invalid namespace {namespace!r}")
        plugin = None if user.get("token") or user.get("tokenFile") else user.get("exec")
        user = {name: value for name, value in user.items() if name != "exec"}
        config = SingleConfig(
            context, models.Context(""), msgspec.convert(cluster, models.Cluster), msgspec.convert(user, models.User)
        )
        timeout = httpx2.Timeout(TIMEOUT, connect=10.0)
        params = client_adapter.ConnectionParams(timeout, proxy=cluster.get("proxy-url")).httpx_params(config)
        # As kubectl does. Python 3.13 would reject the authorities of older EKS clusters, which lack a key identifier.
        params["verify"].verify_flags &= ~ssl.VERIFY_X509_STRICT
        if plugin:
            from .credentials import PluginAuth

            params["auth"] = PluginAuth(plugin, params["verify"])
        http = httpx2.AsyncClient(**params)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, ConfigError, httpx2.InvalidURL) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise KubeconfigError(f"cannot use kubeconfig {source}: {clean(reason, 200)}") from None
    return ApiSession(http, context, namespace, {"sni_hostname": cluster.get("tls-server-name")})


class ApiClient:
    """Requests for `resource`, `resource/name` or `resource/name/part` in the namespace; a leading `/` means the whole cluster."""

    def __init__(self, settings: KubernetesSettings) -> None:
        self._settings = settings
        self._session: ApiSession | None = None
        self._expired = False
        self._lock = asyncio.Lock()

    async def connect(self) -> ApiSession:
        """Read the kubeconfig, and again after a rejected login. Context and namespace never change."""
        async with self._lock:
            old = self._session
            if old and not self._expired:
                return old
            target = old or self._settings
            new = await asyncio.to_thread(open_session, self._settings.kubeconfig, target.context, target.namespace)
            self._session = new
            self._expired = False
            if old:
                await old.http.aclose()
            return new

    async def close(self) -> None:
        if self._session:
            await self._session.http.aclose()

    @contextlib.asynccontextmanager
    async def _locate(self, path: str) -> AsyncIterator[tuple[ApiSession, str]]:
        """Yield the session and the URL, and translate errors."""
        session = await self.connect()
        group = GROUPS.get(path.lstrip("/").partition("/")[0])
        scope = "" if path.startswith("/") else f"/namespaces/{session.namespace}/"
        try:
            yield session, quote(f"/apis/{group}/v1{scope}{path}" if group else f"/api/v1{scope}{path}")
        except Exception as caught:  # TLS, HTTP, WebSockets, JSON and credential plug-ins share no base class
            error = caught
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            if isinstance(error, ConnectError | EngineError | OutputError):
                raise error from None
            response = getattr(error, "response", None)
            if response:
                raise self._to_error(response.status_code, f"cannot open {path}: {response.reason_phrase}") from None
            reason = clean(str(error).strip() or type(error).__name__, 200)
            raise ConnectError(f"cannot reach Kubernetes at {session.http.base_url.host}: {reason}") from None

    def _to_error(self, code: int, text: str) -> ConnectError | ApiRefusal:
        with contextlib.suppress(ValueError, KeyError, TypeError):
            text = str(json.loads(text)["message"])
        if code == 401:
            self._expired = True
            return ConnectError("Kubernetes rejected the credentials", hint="renew them in the kubeconfig")
        if 400 <= code < 500 and code not in (408, 429):
            return ApiRefusal(code, clean(text, 400))
        return ConnectError(f"Kubernetes is unavailable ({code}): {clean(text.strip(), 300)}")

    async def call(self, method: str, path: str, body: Json | None = None, **params: Any) -> Json:
        """Send a request, and repeat it while the server is throttling. A log is returned as `text`."""
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        async with self._locate(path) as (session, url):
            for _ in range(MAX_TRIES):
                response = await session.http.request(
                    method, url, json=body, params=params, headers=headers, extensions=session.extensions
                )
                if response.status_code != 429:
                    break
                await asyncio.sleep(min(int(response.headers.get("Retry-After", 1)), 10))
            if not response.is_success:
                raise self._to_error(response.status_code, response.text)
            return {"text": response.text} if path.endswith("/log") else dict(response.json())

    async def list_all(self, path: str, **params: Any) -> tuple[list[Json], str]:
        """Return the objects of all pages, and their resource version."""
        for _ in range(MAX_TRIES):
            items: list[Json] = []
            paging = {"limit": PAGE_SIZE}
            with tolerate(410):  # the snapshot expired between two pages
                while True:
                    page = await self.call("GET", path, None, **params, **paging)
                    items += page.get("items") or ()
                    if not page["metadata"].get("continue"):
                        return items, page["metadata"]["resourceVersion"]
                    paging["continue"] = page["metadata"]["continue"]
        raise ConnectError(f"cannot list Kubernetes {path}: the list keeps expiring")

    async def watch(self, path: str, version: str, **params: Any) -> AsyncIterator[tuple[str, Json]]:
        """Yield changes after `version` forever. Raises ApiRefusal 410 if some were missed."""
        params |= {"watch": True, "allowWatchBookmarks": True, "timeoutSeconds": WATCH_SECONDS}
        while True:
            params["resourceVersion"] = version
            rest = b""
            async with (
                self._locate(path) as (session, url),
                session.http.stream("GET", url, params=params, extensions=session.extensions) as response,
            ):
                response.raise_for_status()
                async for chunk in response.aiter_bytes():  # aiter_lines also splits at U+0085
                    *lines, rest = (rest + chunk).split(b"\n")
                    for event in map(json.loads, lines):
                        if event["type"] == "ERROR":
                            raise self._to_error(event["object"]["code"], event["object"]["message"])
                        version = event["object"]["metadata"]["resourceVersion"]
                        if event["type"] != "BOOKMARK":
                            yield event["type"], event["object"]
            await asyncio.sleep(0.2)

    async def execute(
        self,
        pod: str,
        container: str,
        command: Sequence[str],
        *,
        stdin: IO[bytes] | None = None,
        stdout: IO[bytes] | None = None,
        limit: int = 0,
    ) -> None:
        """Run a command that prints at most `limit` bytes. It sees no end of `stdin`. Raises EngineError if it fails, and OutputError."""
        params: Json = {"container": container, "command": list(command), "stdin": bool(stdin)}
        errors = b""
        pending = bytearray()
        async with (
            self._locate(f"pods/{pod}/exec") as (session, url),
            session.http.websocket(
                url,
                params=params | {"stdout": True, "stderr": True},
                subprotocols=["v5.channel.k8s.io", "v4.channel.k8s.io"],
                max_message_size_bytes=CHUNK_SIZE,
                keepalive_ping_timeout_seconds=None,
                extensions=session.extensions,
            ) as socket,
        ):
            while stdin and (chunk := await asyncio.to_thread(stdin.read, CHUNK_SIZE)):
                async with time_limit(EXEC_TIMEOUT):
                    await socket.send_bytes(b"\0" + chunk)
            status = None
            while status is None:
                message = await socket.receive_bytes(EXEC_TIMEOUT)
                channel = message[:1]
                data = message[1:]
                if channel == b"\1":
                    pending += data
                    limit = limit - len(data)
                    if limit < 0:
                        raise EngineError(f"pod {pod} sent too much data")
                elif channel == b"\2":
                    errors = (errors + data)[:300]
                elif channel == b"\3" and data:
                    status = json.loads(data)
                if stdout and (status or len(pending) >= CHUNK_SIZE):
                    with translate_write_errors():
                        await asyncio.to_thread(stdout.write, pending)
                    pending = bytearray()
        if status.get("status") != "Success":
            kind = EngineError if status.get("reason") == "NonZeroExitCode" else ConnectError
            raise kind(f"command failed in pod {pod}: {clean(errors.strip() or str(status.get('message')), 300)}")


@contextlib.contextmanager
def translate_write_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OutputError(f"cannot write {error.filename or 'a local file'}: {error.strerror}") from None
