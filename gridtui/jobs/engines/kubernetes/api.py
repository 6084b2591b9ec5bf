"""Talk to the Kubernetes API server that a kubeconfig names. An unavailable server, node or login raises ConnectError.

lightkube supplies TLS and authentication, except for credential plug-ins. Requests use its HTTP client directly,
because its typed client cannot delete by label, hides the end of a watch, and blocks the event loop on the files of
an exec.

A *watch* is a request whose reply streams the changes of objects. An *exec* runs a command in a pod, over a WebSocket.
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
from http import HTTPStatus
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import quote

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
_MAX_RETRY_SECONDS = 10
_MAX_ERROR_BYTES = 300
GROUPS = {"jobs": "batch", "networkpolicies": "networking.k8s.io", "selfsubjectaccessreviews": "authorization.k8s.io"}
"""The API group of each resource that we use and that is not in the core group."""
_FILE_FIELDS = {"certificate-authority", "client-certificate", "client-key", "tokenFile"}
"""The fields of a kubeconfig that are paths."""

# The first byte of each message of an exec says to which channel it belongs.
_STDIN = b"\0"
_STDOUT = b"\1"
_STDERR = b"\2"
_STATUS = b"\3"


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
    """An HTTP client for one context of a kubeconfig."""

    http: httpx2.AsyncClient
    context: str
    namespace: str
    extensions: Json
    """The `extensions` that each request of httpx needs."""


def _merge_kubeconfigs(paths: Sequence[Path]) -> Json:
    """Merge files as kubectl does: the first definition wins, and paths are relative to their file.

    In the result, `current` is the name of the current context. `context`, `cluster` and `user` have entries by name.
    """
    import yaml

    merged: Json = {"current": "", "context": {}, "cluster": {}, "user": {}}
    for path in paths:
        try:
            document = yaml.safe_load(path.read_bytes()) or {}
        except yaml.YAMLError:  # its message quotes the file, which has secrets
            raise ValueError("not YAML") from None
        if not merged["current"]:
            merged["current"] = document.get("current-context")
        for kind in ("context", "cluster", "user"):
            for entry in document.get(f"{kind}s") or ():
                fields = entry.get(kind) or {}
                _resolve_paths(fields, path.parent)
                merged[kind].setdefault(entry["name"], fields)
    return merged


def _resolve_paths(fields: Json, directory: Path) -> None:
    """Make the paths in an entry of a kubeconfig absolute. `directory` is where its file is."""
    fields |= {name: str(directory / fields[name]) for name in _FILE_FIELDS if fields.get(name)}
    plugin = fields.get("exec") or {}
    if "/" in plugin.get("command", ""):  # other commands are looked up in $PATH
        plugin["command"] = str(directory / plugin["command"])


def open_session(kubeconfig: str, context: str, namespace: str) -> ApiSession:
    """Read the kubeconfig, and return a session for it. An empty argument means kubectl's default.

    This never uses the credentials of a pod in which gridtui itself runs. It blocks, and raises KubeconfigError.
    """
    # These packages are optional. The unused imports are those that `_create_client` needs later.
    # Trying them here gives the user one clear message if any of them is missing.
    try:
        import httpx2
        import msgspec  # noqa: F401
        from lightkube import ConfigError
        from lightkube.config import client_adapter, models  # noqa: F401
        from lightkube.config.kubeconfig import SingleConfig  # noqa: F401
    except ImportError:
        from ...._base.extras import describe_missing

        raise KubeconfigError(describe_missing("kubernetes")) from None

    source = kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config"
    names = [os.path.expanduser(name) for name in source.split(":")]
    paths = [Path(name).absolute() for name in names if os.path.exists(name)]
    if not paths:
        raise KubeconfigError(f"cannot find kubeconfig {source}", hint="set jobs.kubernetes.kubeconfig or $KUBECONFIG")

    try:
        return _create_session(_merge_kubeconfigs(paths), context, namespace)
    except (OSError, ValueError, KeyError, TypeError, AttributeError, ConfigError, httpx2.InvalidURL) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise KubeconfigError(f"cannot use kubeconfig {source}: " + clean(reason, 200)) from None


def _create_session(config: Json, context: str, namespace: str) -> ApiSession:
    """Return a session for a context of a merged kubeconfig. Raises ValueError if gridtui must not use that."""
    context = context or config["current"] or ""
    if context not in config["context"]:
        raise ValueError(f"unknown context {context!r}; set jobs.kubernetes.context")
    context_fields = config["context"][context]
    cluster = config["cluster"][context_fields["cluster"]]
    user = config["user"][context_fields["user"]]

    if cluster.get("insecure-skip-tls-verify") or not cluster["server"].startswith("https://"):
        raise ValueError("the server is not verified; use https and certificate-authority")
    if user.get("as"):
        raise ValueError("impersonation (`as`) is not supported")
    namespace = namespace or context_fields.get("namespace") or "default"
    if not re.fullmatch(r"[a-z0-9-]{1,63}", namespace):
        raise ValueError(f"invalid namespace {namespace!r}")

    http = _create_client(context, cluster, user)
    return ApiSession(http, context, namespace, extensions={"sni_hostname": cluster.get("tls-server-name")})


def _create_client(context: str, cluster: Json, user: Json) -> httpx2.AsyncClient:
    """Return an HTTP client for a kubeconfig's entries of a cluster and a user."""
    import httpx2
    import msgspec
    from lightkube.config import client_adapter, models
    from lightkube.config.kubeconfig import SingleConfig

    # lightkube does not get the credential plug-in, `exec`, because we run that ourselves.
    user_without_plugin = {name: value for name, value in user.items() if name != "exec"}
    cluster_model = msgspec.convert(cluster, models.Cluster)
    user_model = msgspec.convert(user_without_plugin, models.User)
    empty_context = models.Context("")  # lightkube requires one, although it gets the cluster and the user directly
    config = SingleConfig(context, empty_context, cluster_model, user_model)

    timeout = httpx2.Timeout(TIMEOUT, connect=10.0)
    connection = client_adapter.ConnectionParams(timeout, proxy=cluster.get("proxy-url"))
    params = connection.httpx_params(config)  # the arguments for an HTTP client
    tls = params["verify"]  # the client's `ssl.SSLContext`
    # Check certificates as kubectl does. Python would reject the authorities of older EKS clusters, which lack a key
    # identifier.
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

    has_token = user.get("token") or user.get("tokenFile")
    if user.get("exec") and not has_token:
        from .credentials import PluginAuth

        params["auth"] = PluginAuth(user["exec"], tls)
    return httpx2.AsyncClient(**params)


class ApiClient:
    """Sends requests to the API server.

    A `path` is `RESOURCE`, `RESOURCE/NAME` or `RESOURCE/NAME/PART`, in the session's namespace. With a leading `/`, it
    refers to the whole cluster.
    """

    def __init__(self, settings: KubernetesSettings) -> None:
        self._settings = settings
        self._session: ApiSession | None = None
        self._expired = False
        """Whether the server has rejected the session's credentials."""
        self._lock = asyncio.Lock()

    async def connect(self) -> ApiSession:
        """Return the session. The kubeconfig is read on first use, and again after a rejected login."""
        async with self._lock:
            old_session = self._session
            if old_session and not self._expired:
                return old_session

            # The context and the namespace never change, even if the kubeconfig has another default by now.
            target = old_session or self._settings  # both have `context` and `namespace`
            session = await asyncio.to_thread(open_session, self._settings.kubeconfig, target.context, target.namespace)
            self._session = session
            self._expired = False
            if old_session:
                await old_session.http.aclose()
            return session

    async def close(self) -> None:
        if self._session:
            await self._session.http.aclose()

    @contextlib.asynccontextmanager
    async def _prepare_request(self, path: str) -> AsyncIterator[tuple[ApiSession, str]]:
        """Yield the session and the URL for a path. An error in the block becomes one of gridtui's own."""
        session = await self.connect()
        try:
            yield session, _build_url(path, session.namespace)
        except Exception as error:  # TLS, HTTP, WebSockets, JSON and credential plug-ins share no base class
            raise self._translate_error(error, session, path) from None

    def _translate_error(self, error: Exception, session: ApiSession, path: str) -> Exception:
        """Return the ConnectError, EngineError or OutputError for an exception during a request for `path`.

        An exception of gridtui's own stays as it is, and one with an HTTP response is translated by its status. Any
        other means that the server cannot be reached.
        """
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, ConnectError | EngineError | OutputError):
            return error
        response = getattr(error, "response", None)
        if response:
            return self._translate_status(response.status_code, f"cannot open {path}: {response.reason_phrase}")
        reason = clean(str(error).strip() or type(error).__name__, 200)
        return ConnectError(f"cannot reach Kubernetes at {session.http.base_url.host}: {reason}")

    def _translate_status(self, code: int, text: str) -> ConnectError | ApiRefusal:
        """Return the exception for an HTTP status that is no success. `text` is a message, or JSON that has one.

        ApiRefusal means that the request itself is at fault, and ConnectError that it may work later. After a rejected
        login, this also makes the next request read the kubeconfig again.
        """
        with contextlib.suppress(ValueError, KeyError, TypeError):
            text = str(json.loads(text)["message"])
        if code == HTTPStatus.UNAUTHORIZED:
            self._expired = True
            return ConnectError("Kubernetes rejected the credentials", hint="renew them in the kubeconfig")
        is_client_error = 400 <= code < 500
        if is_client_error and code not in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS):
            return ApiRefusal(code, clean(text, 400))
        return ConnectError(f"Kubernetes is unavailable ({code}): " + clean(text.strip(), 300))

    async def call(self, method: str, path: str, body: Json | None = None, **params: Any) -> Json:
        """Send a request, and return the reply. A log is no JSON, so it is returned as `{"text": LOG}`.

        While the server is throttling, the request is repeated a few times.
        """
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        async with self._prepare_request(path) as (session, url):
            for _ in range(MAX_TRIES):
                response = await session.http.request(
                    method, url, json=body, params=params, headers=headers, extensions=session.extensions
                )
                if response.status_code != HTTPStatus.TOO_MANY_REQUESTS:
                    break
                requested_delay = int(response.headers.get("Retry-After", 1))
                await asyncio.sleep(min(requested_delay, _MAX_RETRY_SECONDS))

            if not response.is_success:
                raise self._translate_status(response.status_code, response.text)
            if path.endswith("/log"):
                return {"text": response.text}
            return dict(response.json())

    async def list_all(self, path: str, **params: Any) -> tuple[list[Json], str]:
        """Return all objects of a list, and its resource version, from which a watch can continue."""
        for _ in range(MAX_TRIES):
            with tolerate(HTTPStatus.GONE):  # the server's snapshot of the list expired between two pages
                return await self._read_pages(path, params)
        raise ConnectError(f"cannot list Kubernetes {path}: the list keeps expiring")

    async def _read_pages(self, path: str, params: Json) -> tuple[list[Json], str]:
        """Return the objects on all pages of a list, and its resource version."""
        items: list[Json] = []
        paging = {"limit": PAGE_SIZE}
        while True:
            page = await self.call("GET", path, body=None, **params, **paging)
            items += page.get("items") or ()
            next_page = page["metadata"].get("continue")
            if not next_page:
                return items, page["metadata"]["resourceVersion"]
            paging["continue"] = next_page

    async def watch(self, path: str, version: str, **params: Any) -> AsyncIterator[tuple[str, Json]]:
        """Yield each change after a resource version, forever: its kind, such as `DELETED`, and the object.

        Raises ApiRefusal with the code 410 if changes were missed.
        """
        params |= {"watch": True, "allowWatchBookmarks": True, "timeoutSeconds": WATCH_SECONDS}
        while True:
            params["resourceVersion"] = version
            async with (
                self._prepare_request(path) as (session, url),
                session.http.stream("GET", url, params=params, extensions=session.extensions) as response,
            ):
                response.raise_for_status()
                # Each line is an event. We split them ourselves, because aiter_lines also splits at U+0085.
                incomplete_line = b""
                async for chunk in response.aiter_bytes():
                    *lines, incomplete_line = (incomplete_line + chunk).split(b"\n")
                    for line in lines:
                        kind, item = self._parse_event(line)
                        version = item["metadata"]["resourceVersion"]
                        if kind != "BOOKMARK":  # a bookmark only advances the version
                            yield kind, item
            await asyncio.sleep(0.2)  # the server has ended this watch, so pause before the next

    def _parse_event(self, line: bytes) -> tuple[str, Json]:
        """Return the kind and the object of an event of a watch. If the event is an error, raise that."""
        event = json.loads(line)
        kind = event["type"]
        item = event["object"]
        if kind == "ERROR":
            raise self._translate_status(item["code"], item["message"])
        return kind, item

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
        """Run a command in a container of a pod, with the file `stdin` as its input and `stdout` for its output.

        The command may print at most `limit` bytes, so by default nothing. It gets no end-of-file after the input, and
        must know how much to read.

        Raises EngineError if the command fails, ConnectError if it could not be run, and OutputError if `stdout` cannot
        be written.
        """
        params: Json = {
            "container": container,
            "command": list(command),
            "stdin": bool(stdin),
            "stdout": True,
            "stderr": True,
        }
        async with (
            self._prepare_request(f"pods/{pod}/exec") as (session, url),
            session.http.websocket(
                url,
                params=params,
                subprotocols=["v5.channel.k8s.io", "v4.channel.k8s.io"],
                max_message_size_bytes=CHUNK_SIZE,
                keepalive_ping_timeout_seconds=None,
                extensions=session.extensions,
            ) as socket,
        ):
            if stdin:
                await _send_input(socket, stdin)
            status, errors = await _receive_output(socket, pod, stdout, limit)

        if status.get("status") == "Success":
            return
        reason = clean(errors.strip() or str(status.get("message")), 300)
        message = f"command failed in pod {pod}: {reason}"
        if status.get("reason") == "NonZeroExitCode":
            raise EngineError(message)
        raise ConnectError(message)


def _build_url(path: str, namespace: str) -> str:
    """Return the URL for a path of `ApiClient`, without the server: `/api/v1/namespaces/lab/pods` for `pods`."""
    resource, _, _ = path.lstrip("/").partition("/")
    group = GROUPS.get(resource)
    api = f"/apis/{group}/v1" if group else "/api/v1"
    if path.startswith("/"):
        return quote(f"{api}{path}")
    return quote(f"{api}/namespaces/{namespace}/{path}")


async def _send_input(socket: Any, stdin: IO[bytes]) -> None:
    """Send a file to a command in a pod, through the WebSocket of its exec."""
    while chunk := await asyncio.to_thread(stdin.read, CHUNK_SIZE):
        async with asyncio.timeout(EXEC_TIMEOUT):
            await socket.send_bytes(_STDIN + chunk)


async def _receive_output(socket: Any, pod: str, stdout: IO[bytes] | None, limit: int) -> tuple[Json, bytes]:
    """Read the WebSocket of an exec until its command has ended, and write the command's output to `stdout`.

    Returns the final status, and the start of the standard error. Raises EngineError after more than `limit` bytes.
    """
    status: Json | None = None
    errors = b""
    output_size = 0
    unwritten = bytearray()
    while status is None:
        message = await socket.receive_bytes(EXEC_TIMEOUT)
        channel = message[:1]
        data = message[1:]
        if channel == _STDOUT:
            unwritten += data
            output_size += len(data)
            if output_size > limit:
                raise EngineError(f"pod {pod} sent too much data")
        elif channel == _STDERR:
            errors = (errors + data)[:_MAX_ERROR_BYTES]
        elif channel == _STATUS and data:
            status = json.loads(data)

        # Each write needs a thread, so write only large pieces, and the rest at the end.
        if stdout and (status or len(unwritten) >= CHUNK_SIZE):
            with translate_write_errors():
                await asyncio.to_thread(stdout.write, unwritten)
            unwritten = bytearray()
    return status, errors


@contextlib.contextmanager
def translate_write_errors() -> Iterator[None]:
    """Turn an OSError from writing a local file into an OutputError."""
    try:
        yield
    except OSError as error:
        file_name = error.filename or "a local file"
        raise OutputError(f"cannot write {file_name}: {error.strerror}") from None
