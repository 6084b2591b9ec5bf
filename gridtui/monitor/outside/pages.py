"""Request the page of a URL check, follow its redirects, and judge its status and text.

httpcore2 speaks HTTP. Redirects and compression are handled here, because each step needs a limit, and each connection
its own route.
"""

from __future__ import annotations

import asyncio
import base64
import re
import time
import zlib
from contextlib import aclosing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import quote, unquote_to_bytes, urljoin, urlsplit

import httpcore2

from ...model import CheckTarget, State, clean
from .dialer import CheckFailure, Dialer, Stream
from .tls import Expiry, TlsStream, load_trust

MAX_REDIRECTS = 10
MAX_PAGE = 1 << 20
"""Bytes of a page that are read, and also the most that are searched after decompression."""
_REDIRECTS = (301, 302, 303, 307, 308)
_DEFAULT_PORTS = {"http": 80, "https": 443}
_URL_CHARACTERS = "%/:=&?~+!$,;'@()*[]"
"""These are sent as they are, and not percent-encoded."""
_CHARSET = re.compile(rb"""(?:charset|encoding)\s*=\s*["']?([\w-]{1,30})""", re.IGNORECASE)
"""Matches the encoding in a Content-Type, or in the head of an HTML or XML page."""
_HEAD_LENGTH = 1024
"""The bytes in which a page must declare its encoding (HTML Standard, 4.2.5.4)."""


@dataclass(frozen=True, slots=True)
class _Address:
    """The parts of a URL that a request needs, without its login."""

    scheme: str
    host: str
    port: int
    path: str
    """With the query."""

    @classmethod
    def parse(cls, url: str) -> _Address:
        """Raises ValueError unless this is an HTTP or HTTPS URL."""
        parts = urlsplit(url)
        if parts.scheme not in _DEFAULT_PORTS or not parts.hostname or not parts.hostname.isprintable():
            raise ValueError("not an HTTP URL")
        path = parts.path or "/"
        if parts.query:
            path += f"?{parts.query}"
        host = parts.hostname.encode("idna").decode()
        port = parts.port or _DEFAULT_PORTS[parts.scheme]
        return cls(parts.scheme, host, port, quote(path, safe=_URL_CHARACTERS, errors="surrogateescape"))

    @property
    def authority(self) -> str:
        """The value of the header `Host`."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == _DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"

    def follow(self, location: bytes) -> _Address:
        """Return the address to which a redirect from here leads. Raises CheckFailure."""
        try:
            url = urljoin(f"{self.scheme}://{self.authority}{self.path}", location.decode(errors="surrogateescape"))
            return _Address.parse(url)
        except ValueError:
            raise CheckFailure("a redirect leads to an invalid URL") from None

    def shares_login_with(self, other: _Address) -> bool:
        """Whether a login for this address may go to the other: the same server, or its usual port for HTTPS."""
        if other.host != self.host:
            return False
        step = (self.scheme, self.port, other.scheme, other.port)
        return (self.scheme, self.port) == (other.scheme, other.port) or step == ("http", 80, "https", 443)


class PageVisit:
    """One run of a URL check. What it has measured stays in its attributes, even if it fails later."""

    def __init__(self, target: CheckTarget, dialer: Dialer) -> None:
        self._target = target
        self._dialer = dialer
        self._start = _Address.parse(target.url)
        self.status: int | None = None
        """The HTTP status of the last page, which is no redirect."""
        self.seconds = 0.0
        """The time that all requests have taken."""
        self.expiry: Expiry | None = None
        """The first one among all certificates on the way."""
        self.expiry_place = ""
        """Names the server of that certificate."""
        self.was_redirected = False
        self.has_arrived = False
        """Whether a page had the wanted status. Otherwise the server with the oldest certificate may be missing."""

    async def run(self) -> str:
        """Return a description of the reply if the page is fine. Raises CheckFailure or SshError."""
        address = self._start
        for _ in range(MAX_REDIRECTS + 1):
            location = await self._request(address)
            if location is None:
                assert self.status
                return _describe_status(self.status)
            address = address.follow(location)
            self.was_redirected = True
        raise CheckFailure(f"more than {MAX_REDIRECTS} redirects")

    async def _request(self, address: _Address) -> bytes | None:
        """Request one page over a new connection. Return where it redirects to, or None if it is the last and fine."""
        context = await load_trust(self._target.ca) if address.scheme == "https" else None
        started = time.monotonic()
        is_foreign = address.host != self._start.host
        try:
            async with self._dialer.connect(address.host, address.port, is_foreign=is_foreign) as stream:
                if context is None:
                    return await self._exchange(address, stream)
                encrypted = TlsStream(stream, context, address.host)
                expiry = await encrypted.shake_hands()
                if self.expiry is None or expiry.time < self.expiry.time:
                    self.expiry = expiry
                    self.expiry_place = self._dialer.place
                return await self._exchange(address, encrypted)
        except httpcore2.ProtocolError:  # its text may quote the reply
            raise CheckFailure("the reply is missing, incomplete or not HTTP") from None
        finally:
            self.seconds += time.monotonic() - started

    async def _exchange(self, address: _Address, stream: Stream | TlsStream) -> bytes | None:
        """Send the request and judge the response. The result is that of `_request`."""
        url = httpcore2.URL(scheme=address.scheme, host=address.host, port=address.port, target=address.path)
        connection = httpcore2.AsyncHTTP11Connection(url.origin, _HttpStream(stream))
        async with connection.stream("GET", url, headers=self._build_headers(address)) as response:
            location = _get_header(response, b"location")
            is_expected = response.status in self._target.statuses
            if response.status in _REDIRECTS and location and not is_expected:
                return location

            self.status = response.status
            self._judge_status(response.status, address)
            self.has_arrived = True
            await self._judge_body(response)
            return None

    def _build_headers(self, address: _Address) -> dict[bytes | str, bytes | str]:
        headers: dict[bytes | str, bytes | str] = {
            "Host": address.authority,
            "User-Agent": "gridtui",
            "Accept": "*/*",
            "Accept-Encoding": "identity",
            "Connection": "close",
        }
        parts = urlsplit(self._target.url)
        if parts.username is not None and self._start.shares_login_with(address):
            login = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
            headers["Authorization"] = b"Basic " + base64.b64encode(login)
        return headers

    def _judge_status(self, status: int, address: _Address) -> None:
        expected = self._target.statuses
        has_login = urlsplit(self._target.url).username is not None
        has_withheld_login = has_login and not self._start.shares_login_with(address)
        if status == HTTPStatus.UNAUTHORIZED and status not in expected and has_withheld_login:
            cause = "the login does not follow a redirect to another server or port; fix: use the final URL"
            raise CheckFailure(f"{_describe_status(status)}: {cause}")
        if expected and status not in expected:
            alternatives = " or ".join(map(str, expected))
            raise CheckFailure(f"{_describe_status(status)}, expected {alternatives}")
        if not expected and not 200 <= status <= 299:
            raise CheckFailure(_describe_status(status))

    async def _judge_body(self, response: httpcore2.Response) -> None:
        """Read the page to its end, or up to `MAX_PAGE`. Raises CheckFailure if it lacks the wanted text.

        It goes on after that text, because an application may send its title, and then hang or break off.
        """
        search = _TextSearch(self._target.contains, response) if self._target.contains else None
        has_text = False
        received = 0
        async with aclosing(response.aiter_stream()) as chunks:
            async for chunk in chunks:
                received += len(chunk)
                if search and not has_text:
                    has_text = search.feed(chunk)
                    if search.is_full and not has_text:
                        break
                if received >= MAX_PAGE:
                    break
                await asyncio.sleep(0)  # one packet can hold thousands of chunks
        if search is None or has_text:
            return

        wanted = "the text" if self._dialer.is_secret else f"`{clean(self._target.contains, 60)}`"
        searched = "the first 1 MiB of the page" if search.is_full else "the page"
        raise CheckFailure(f"{searched} does not contain {wanted}")


class _TextSearch:
    """Looks for a text in a page that arrives in chunks.

    Servers often declare a wrong encoding or none. So the text counts in each declared one, in UTF-8 and in Latin-1.
    """

    def __init__(self, text: str, response: httpcore2.Response) -> None:
        self._text = text
        self._content_type = _get_header(response, b"content-type")
        self._page = bytearray()
        self._spellings: set[bytes] = set()
        self._decompressor = None
        compression = _get_header(response, b"content-encoding").lower()
        if compression in (b"gzip", b"deflate"):  # some servers compress although we ask them not to
            self._decompressor = zlib.decompressobj(zlib.MAX_WBITS | 32)  # 32: detect the format
        elif compression not in (b"", b"identity"):
            raise CheckFailure("the page is compressed in a format other than gzip", State.UNKNOWN)

    @property
    def is_full(self) -> bool:
        return len(self._page) >= MAX_PAGE

    def feed(self, chunk: bytes) -> bool:
        """Add the next chunk, and return whether the page now has the text. Raises CheckFailure."""
        old_length = len(self._page)
        room = MAX_PAGE - old_length
        try:
            self._page += self._decompressor.decompress(chunk, room) if self._decompressor else chunk[:room]
        except zlib.error:
            raise CheckFailure("the compressed page is damaged") from None

        if old_length < _HEAD_LENGTH:
            self._spellings = self._encode_text()
            old_length = 0  # search again, because there may be a new spelling
        return any(spelling in self._page[max(0, old_length - len(spelling)) :] for spelling in self._spellings)

    def _encode_text(self) -> set[bytes]:
        declared = _CHARSET.findall(self._content_type + b" " + self._page[:_HEAD_LENGTH])
        encodings = ["utf-8", "cp1252", *(name.decode().lower() for name in declared[:2])]
        if "utf-16" in encodings or self._page.startswith((b"\xff\xfe", b"\xfe\xff")):
            encodings += ["utf-16-le", "utf-16-be"]  # these add no byte order mark

        spellings = set()
        for encoding in encodings:
            with suppress(LookupError, ValueError):
                spellings.add(self._text.encode(encoding))
        return spellings


class _HttpStream(httpcore2.AsyncNetworkStream):
    """Lets httpcore2 use one of our streams. The check has one time limit for all steps, so `timeout` is unused."""

    def __init__(self, stream: Stream | TlsStream) -> None:
        self._stream = stream

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        return await self._stream.read()

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if buffer:
            self._stream.write(buffer)

    async def aclose(self) -> None:
        """Do nothing, because the dialer closes the connection."""


def _get_header(response: httpcore2.Response, name: bytes) -> bytes:
    """Return the value of a header, by its name in lower case; b'' if it is missing."""
    for key, value in response.headers:
        if key.lower() == name:
            return value
    return b""


def _describe_status(status: int) -> str:
    """Return a text such as `HTTP 404 Not Found`, in the words of the standard and not those of the server."""
    try:
        return f"HTTP {status} {HTTPStatus(status).phrase}"
    except ValueError:
        return f"HTTP {status}"
