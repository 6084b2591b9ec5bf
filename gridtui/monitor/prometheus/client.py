"""A blocking client for the query API of Prometheus (https://prometheus.io/docs/prometheus/latest/querying/api/).

It uses no proxy and follows no redirect, so credentials reach only the configured server.
"""

from __future__ import annotations

import base64
import codecs
import http.client
import json
import re
import socket
import ssl
import threading
import zlib
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from ...errors import SettingsError, UsageError
from ...model import clean
from ...settings import PrometheusSettings
from . import PrometheusError

TIMEOUT = 30.0
"""Seconds per query."""
MAX_REPLY = 128 << 20
"""Bytes per query, after decompression."""

Labels = dict[str, str]

_PAGE = re.compile(r"(/classic)?/(graph|query|targets|alerts|metrics|api/v1(/.*)?)$")
_CHECK_URL = "check the URL and its path prefix"
_NARROW = "select fewer targets with prometheus.selector"
_HINTS = {**dict.fromkeys((401, 403), "check prometheus.credentials_file"), 404: _CHECK_URL, 422: _NARROW}


def parse_source(source: str, secure: bool = False) -> str:
    """Return the base URL of `prometheus=URL`. `secure` makes HTTPS the default. Raises UsageError."""
    kind, _, text = (part.strip() for part in source.partition("="))
    text = re.split(r"[?#]", text)[0]
    try:
        parts = urlsplit(text if "://" in text else f"//{text}")
        host = (parts.hostname or "").encode("idna").decode()
        port = parts.port
    except ValueError:
        parts = urlsplit("")
        host = ""
        port = None
    scheme = parts.scheme or ("https" if secure or port == 443 else "http")
    valid = kind == "prometheus" and host and scheme in ("http", "https") and re.fullmatch("[!-~]+", host + parts.path)
    if "@" in (text if valid else source):
        raise UsageError("invalid source: the URL contains credentials", hint="use prometheus.credentials_file")
    if not valid:
        raise UsageError(f"invalid source `{clean(source, 80)}`", hint="use `ssh` or `prometheus=http://HOST:9090`")
    port = port or (None if parts.scheme else 9090)
    place = (f"[{host}]" if ":" in host else host) + (f":{port}" if port else "")
    return f"{scheme}://{place}{_PAGE.sub('', parts.path.rstrip('/'))}"


class PrometheusClient:
    """Queries raise PrometheusError. They pass each series to a callback, and may do so before they fail."""

    def __init__(self, source: str, settings: PrometheusSettings) -> None:
        """Raises UsageError or SettingsError."""
        self.url = parse_source(source, bool(settings.credentials_file or settings.ca_file))
        self._parts = urlsplit(self.url)
        self.host = self._parts.hostname or ""
        self._credentials = settings.credentials_file
        self._tls = None
        if self._parts.scheme == "https":
            try:
                ca_file = Path(settings.ca_file).expanduser() if settings.ca_file else None
                self._tls = ssl.create_default_context(cafile=ca_file)
            except OSError as error:
                raise SettingsError(f"invalid prometheus.ca_file {settings.ca_file}: {error.strerror}") from None

    def query(
        self, text: str, at: float | None, add: Callable[[Labels, float], None], timeout: float = TIMEOUT
    ) -> None:
        """Evaluate an expression at a time of the server's clock. Skips NaN and values that no machine has."""

        def convert(labels: Labels, series: Mapping[str, Any]) -> None:
            value = float(series["value"][1])
            if abs(value) < 1e20:
                add(labels, value)

        self._request("query", {"query": text, **({"time": f"{at:.3f}"} if at else {})}, convert, timeout)

    def query_range(
        self, text: str, end: float, step: float, count: int, add: Callable[[Labels, dict[int, float]], None]
    ) -> None:
        """Evaluate an expression `count` times until `end`. Values are keyed by their position."""
        start = end - (count - 1) * step

        def convert(labels: Labels, series: Mapping[str, Any]) -> None:
            values = ((round((when - start) / step), float(value)) for when, value in series["values"])
            add(labels, {position: value for position, value in values if abs(value) < 1e20})

        form = {"query": text, "start": f"{start:.3f}", "end": f"{end:.3f}", "step": f"{step:g}"}
        self._request("query_range", form, convert, TIMEOUT / 6)

    def build_error(self, reason: str, hint: str = "") -> PrometheusError:
        return PrometheusError(f"cannot query Prometheus: {clean(reason, 200)} ({self.url})", hint=hint)

    def _request(
        self, path: str, form: Mapping[str, str], add: Callable[[Labels, Mapping[str, Any]], None], timeout: float
    ) -> None:
        # Without a hook in Python, the parser would hold the interpreter lock, and so the event loop, for the whole reply.
        def consume(item: dict[str, Any]) -> Any:
            labels = item.get("metric")
            if type(labels) is not dict:
                return item
            "".join(labels.values())  # raises unless all are text
            add(labels, item)
            return None

        response, body = self._post(path, urlencode({**form, "timeout": f"{timeout:g}"}), timeout)
        status = f"HTTP {response.status} {response.reason}"
        hint = _HINTS.get(response.status, "")
        location = response.getheader("Location")
        if location:
            raise self.build_error(f"redirected to {location.partition('?')[0]}", _CHECK_URL)
        try:
            reply = json.loads(body, object_hook=consume)
            if response.status != 200 or reply["status"] != "success":
                raise self.build_error(str(reply.get("error") or status), hint)
            if any(reply["data"]["result"]):
                raise ValueError("not a list of series")
            # Other warnings mean that a remote store did not answer. VictoriaMetrics sets `isPartial`.
            warnings = [text for text in reply.get("warnings") or () if not text.startswith("PromQL ")]
        except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
            if response.status != 200:
                raise self.build_error(status, hint) from None
            kind = "a web page" if body[:100].lstrip().startswith(b"<") else "not a query result"
            raise self.build_error(f"the reply is {kind}", _CHECK_URL) from None
        if warnings or reply.get("isPartial"):
            raise self.build_error(": ".join(["partial reply", *warnings[:1]]))

    def _post(self, path: str, form: str, timeout: float) -> tuple[http.client.HTTPResponse, bytes]:
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept-Encoding": "gzip"}
        if self._credentials:
            headers["Authorization"] = self._read_credentials()
        connection = (
            http.client.HTTPSConnection(self._parts.netloc, timeout=timeout, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(self._parts.netloc, timeout=timeout)
        )
        expired = threading.Event()

        def abort() -> None:  # a socket's timeout does not end a reply that trickles
            expired.set()
            with suppress(OSError):
                socket.socket.shutdown(link, socket.SHUT_RDWR)

        timer = threading.Timer(timeout, abort)
        timer.daemon = True
        try:
            with closing(connection):
                connection.connect()
                link = connection.sock
                timer.start()
                connection.request("POST", f"{self._parts.path}/api/v1/{path}", form, headers)
                with connection.getresponse() as response:
                    body = response.read(MAX_REPLY + 1)
            if expired.is_set():
                raise TimeoutError
            if response.getheader("Content-Encoding") == "gzip":
                body = zlib.decompressobj(wbits=31).decompress(body, MAX_REPLY + 1)
        except ssl.SSLCertVerificationError as error:
            raise self.build_error(f"invalid certificate: {error.verify_message}", "check prometheus.ca_file") from None
        except (OSError, ValueError, http.client.HTTPException, zlib.error) as error:
            if expired.is_set() or isinstance(error, TimeoutError):
                raise self.build_error(f"no reply within {timeout:g} s") from None
            raise self.build_error(getattr(error, "strerror", None) or "incomplete or invalid HTTP reply") from None
        finally:
            timer.cancel()
        if len(body) > MAX_REPLY:
            raise self.build_error(f"the reply exceeds {MAX_REPLY >> 20} MB", _NARROW)
        return response, body

    def _read_credentials(self) -> str:
        """Read for each request, because tokens are rotated."""
        try:
            with Path(self._credentials).expanduser().open("rb") as file:
                secret = file.read(1 << 16)
        except OSError as error:
            raise self.build_error(f"cannot read {self._credentials}: {error.strerror}") from None
        if secret.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell writes
            secret = secret.decode("utf-16", "replace").encode()
        secret = secret.removeprefix(codecs.BOM_UTF8).strip()
        if b":" in secret and not re.search(rb"^Bearer |[\0\r\n]", secret):
            return f"Basic {base64.b64encode(secret).decode()}"
        if token := re.fullmatch(rb"(?:Bearer )?([!-~]+)", secret):
            return f"Bearer {token[1].decode()}"
        raise self.build_error(f"invalid {self._credentials}", "write one line with a token or USER:PASSWORD")
