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
from urllib.parse import SplitResult, urlencode, urlsplit

from ...errors import SettingsError, UsageError
from ...model import clean
from ...settings import PrometheusSettings
from . import PrometheusError

TIMEOUT = 30.0
"""Seconds per query."""
_RANGE_TIMEOUT = TIMEOUT / 6
"""Seconds per query of a range. Such a query only fills the charts with past values, which are optional."""
_MEBIBYTE = 1024 * 1024
MAX_REPLY = 128 * _MEBIBYTE
"""Bytes per query, after decompression."""

Labels = dict[str, str]

_DEFAULT_PORT = 9090
_MAX_VALUE = 1e20
"""No machine has a value this large."""
_MAX_CREDENTIALS_BYTES = 64 * 1024
_GZIP_FORMAT = 31
"""The value of zlib's `wbits` that expects a gzip header."""
_PAGE = re.compile(r"(/classic)?/(graph|query|targets|alerts|metrics|api/v1(/.*)?)$")
"""The end of a URL that was copied from a page of Prometheus, such as `/graph`."""
_CHECK_URL = "check the URL and its path prefix"
_CHECK_CREDENTIALS = "check prometheus.credentials_file"
_SELECT_FEWER = "select fewer targets with prometheus.selector"
_HINTS_BY_STATUS = {401: _CHECK_CREDENTIALS, 403: _CHECK_CREDENTIALS, 404: _CHECK_URL, 422: _SELECT_FEWER}


def parse_source(source: str, secure: bool = False) -> str:
    """Return the base URL in a source `prometheus=URL`. Raises UsageError.

    A URL without a scheme gets HTTP, or HTTPS if `secure` is true or its port is 443. Its default port is 9090.
    For example, `prometheus=mon/graph` gives `http://mon:9090`.
    """
    kind, _, url = source.partition("=")
    url = re.split(r"[?#]", url.strip())[0]  # without its query and fragment
    parts, host, port = _split_url(url)
    default_scheme = "https" if secure or port == 443 else "http"
    scheme = parts.scheme or default_scheme

    is_printable_ascii = re.fullmatch("[!-~]+", host + parts.path)
    is_valid = kind.strip() == "prometheus" and host and scheme in ("http", "https") and is_printable_ascii
    # `USER:PASSWORD@HOST` must never be shown. The error for an invalid source quotes all of it, so in that case we
    # look for an `@` in the whole source, and not only in its URL.
    checked_text = url if is_valid else source
    if "@" in checked_text:
        raise UsageError("invalid source: the URL contains credentials", hint="use prometheus.credentials_file")
    if not is_valid:
        shown = clean(source, limit=80)
        raise UsageError(f"invalid source `{shown}`", hint="use `ssh` or `prometheus=http://HOST:9090`")

    if not port and not parts.scheme:
        port = _DEFAULT_PORT
    address = f"[{host}]" if ":" in host else host  # an IPv6 address needs brackets
    if port:
        address += f":{port}"
    path_prefix = _PAGE.sub("", parts.path.rstrip("/"))
    return f"{scheme}://{address}{path_prefix}"


def _split_url(url: str) -> tuple[SplitResult, str, int | None]:
    """Return the parts of a URL whose scheme is optional, its host in ASCII, and its port. All empty if invalid."""
    try:
        parts = urlsplit(url if "://" in url else f"//{url}")
        host = (parts.hostname or "").encode("idna").decode()
        return parts, host, parts.port
    except ValueError:
        return urlsplit(""), "", None


class PrometheusClient:
    """Sends queries to one Prometheus server.

    A query passes each series of its result to a callback. It raises PrometheusError if it fails, which may happen
    after it has passed some series.
    """

    def __init__(self, source: str, settings: PrometheusSettings) -> None:
        """Raises UsageError or SettingsError."""
        self.url = parse_source(source, secure=bool(settings.credentials_file or settings.ca_file))
        self._parts = urlsplit(self.url)
        self.host = self._parts.hostname or ""
        self._credentials_file = settings.credentials_file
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
        """Evaluate an expression, and call `add` with the labels and the value of each series.

        `at` is a time on the server's clock; None means now. NaN and absurdly large values are skipped.
        """

        def on_series(labels: Labels, series: Mapping[str, Any]) -> None:
            value = float(series["value"][1])  # the pair is [time, value]
            if abs(value) < _MAX_VALUE:
                add(labels, value)

        form = {"query": text}
        if at:
            form["time"] = f"{at:.3f}"
        self._request("query", form, on_series, timeout)

    def query_range(
        self, text: str, end: float, step: float, count: int, add: Callable[[Labels, dict[int, float]], None]
    ) -> None:
        """Evaluate an expression `count` times, `step` seconds apart, the last time at `end`.

        Call `add` with the labels of each series, and its values by their position from 0 to `count - 1`.
        """
        start = end - (count - 1) * step

        def on_series(labels: Labels, series: Mapping[str, Any]) -> None:
            values = {}
            for timestamp, value_text in series["values"]:
                position = round((timestamp - start) / step)
                value = float(value_text)
                if abs(value) < _MAX_VALUE:
                    values[position] = value
            add(labels, values)

        form = {"query": text, "start": f"{start:.3f}", "end": f"{end:.3f}", "step": f"{step:g}"}
        self._request("query_range", form, on_series, timeout=_RANGE_TIMEOUT)

    def build_error(self, reason: str, hint: str = "") -> PrometheusError:
        """Return the error for a failed query. It names the server, and `hint` tells the user what to do."""
        shown = clean(reason, limit=200)
        return PrometheusError(f"cannot query Prometheus: {shown} ({self.url})", hint=hint)

    def _request(
        self,
        path: str,
        form: Mapping[str, str],
        on_series: Callable[[Labels, Mapping[str, Any]], None],
        timeout: float,
    ) -> None:
        """Post a query to a path of the API. Call `on_series` with the labels and the JSON object of each series.

        Raises PrometheusError if the server redirects, reports an error, or gives an invalid or partial reply.
        """
        response, body = self._post(path, urlencode({**form, "timeout": f"{timeout:g}"}), timeout)
        location = response.getheader("Location")
        if location:
            without_query, _, _ = location.partition("?")
            raise self.build_error(f"redirected to {without_query}", _CHECK_URL)

        status = f"HTTP {response.status} {response.reason}"
        hint = _HINTS_BY_STATUS.get(response.status, "")
        try:
            reply = _parse_reply(body, on_series)
            if response.status != 200 or reply["status"] != "success":
                raise self.build_error(str(reply.get("error") or status), hint)
            if any(reply["data"]["result"]):  # `_parse_reply` has replaced each valid series by None
                raise ValueError("not a list of series")
            # Warnings that are not about PromQL mean that a remote store did not answer.
            all_warnings = reply.get("warnings") or ()
            warnings = [text for text in all_warnings if not text.startswith("PromQL ")]
        except ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError:
            if response.status != 200:
                raise self.build_error(status, hint) from None
            is_html = body[:100].lstrip().startswith(b"<")
            reason = "the reply is a web page" if is_html else "the reply is not a query result"
            raise self.build_error(reason, _CHECK_URL) from None

        if warnings:
            raise self.build_error(f"partial reply: {warnings[0]}")
        if reply.get("isPartial"):  # as VictoriaMetrics reports it
            raise self.build_error("partial reply")

    def _post(self, path: str, form: str, timeout: float) -> tuple[http.client.HTTPResponse, bytes]:
        """Post an encoded form to a path of the API, and return the response and its decompressed body."""
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept-Encoding": "gzip"}
        if self._credentials_file:
            headers["Authorization"] = self._read_credentials()
        connection = self._create_connection(timeout)

        # A socket's timeout does not end a reply that trickles in. So a timer shuts the socket down.
        expired = threading.Event()

        def abort() -> None:
            """Shut down `connected_socket`, which is set below before the timer starts."""
            expired.set()
            with suppress(OSError):
                # A TLS socket's own `shutdown` would also discard its TLS state, which the reading thread still uses.
                socket.socket.shutdown(connected_socket, socket.SHUT_RDWR)

        timer = threading.Timer(timeout, abort)
        timer.daemon = True
        try:
            with closing(connection):
                connection.connect()
                connected_socket = connection.sock
                timer.start()
                connection.request("POST", f"{self._parts.path}/api/v1/{path}", form, headers)
                with connection.getresponse() as response:
                    body = response.read(MAX_REPLY + 1)  # the extra byte reveals a reply that is too long
            if expired.is_set():
                raise TimeoutError
            if response.getheader("Content-Encoding") == "gzip":
                body = zlib.decompressobj(wbits=_GZIP_FORMAT).decompress(body, MAX_REPLY + 1)
        except ssl.SSLCertVerificationError as error:
            raise self.build_error(f"invalid certificate: {error.verify_message}", "check prometheus.ca_file") from None
        except (OSError, ValueError, http.client.HTTPException, zlib.error) as error:
            if expired.is_set() or isinstance(error, TimeoutError):
                raise self.build_error(f"no reply within {timeout:g} s") from None
            raise self.build_error(getattr(error, "strerror", None) or "incomplete or invalid HTTP reply") from None
        finally:
            timer.cancel()

        if len(body) > MAX_REPLY:
            max_megabytes = MAX_REPLY // _MEBIBYTE
            raise self.build_error(f"the reply exceeds {max_megabytes} MB", _SELECT_FEWER)
        return response, body

    def _create_connection(self, timeout: float) -> http.client.HTTPConnection:
        if self._tls:
            return http.client.HTTPSConnection(self._parts.netloc, timeout=timeout, context=self._tls)
        return http.client.HTTPConnection(self._parts.netloc, timeout=timeout)

    def _read_credentials(self) -> str:
        """Return the header `Authorization` for the token or the `USER:PASSWORD` in the credentials file.

        The file is read for each request, because tokens are rotated.
        """
        try:
            with Path(self._credentials_file).expanduser().open("rb") as file:
                secret = file.read(_MAX_CREDENTIALS_BYTES)
        except OSError as error:
            raise self.build_error(f"cannot read {self._credentials_file}: {error.strerror}") from None
        if secret.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell writes
            secret = secret.decode("utf-16", "replace").encode()
        secret = secret.removeprefix(codecs.BOM_UTF8).strip()

        is_one_line = not re.search(rb"[\0\r\n]", secret)
        if b":" in secret and is_one_line and not secret.startswith(b"Bearer "):
            return "Basic " + base64.b64encode(secret).decode()
        if match := re.fullmatch(rb"(?:Bearer )?(?P<token>[!-~]+)", secret):  # printable ASCII without spaces
            return "Bearer " + match["token"].decode()
        raise self.build_error(f"invalid {self._credentials_file}", "write one line with a token or USER:PASSWORD")


def _parse_reply(body: bytes, on_series: Callable[[Labels, Mapping[str, Any]], None]) -> Any:
    """Parse a reply's JSON. Each series is passed to `on_series` at once, and is None in the returned document.

    Without such a hook in Python, the parser would hold the interpreter lock, and so block the event loop, for the
    whole reply.
    """

    def on_object(item: dict[str, Any]) -> Any:
        labels = item.get("metric")
        if type(labels) is not dict:
            return item  # not a series
        "".join(labels.values())  # a fast way to raise TypeError unless all values are text
        on_series(labels, item)
        return None

    return json.loads(body, object_hook=on_object)
