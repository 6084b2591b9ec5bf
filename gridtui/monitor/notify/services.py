"""Read the file that lists the notification services and heartbeat URLs, and send to them.

A service is a URL of the library Apprise, such as `ntfys://TOPIC`. A heartbeat URL is requested regularly, so that
whoever serves it can raise an alarm when the requests stop. The URLs are secrets, so messages name only their line.

A line of the file is `[TAG =] URL`. An ordinary service has no tag.
"""

from __future__ import annotations

import hashlib
import os
import re
import warnings
from base64 import b64encode
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, unquote_to_bytes, urlsplit

from ..._base.store import files
from ...errors import SettingsError, UsageError
from ...model import State, clean
from ...settings import NotifySettings, decode_text
from .messages import shorten

if TYPE_CHECKING:
    import apprise

ESCALATION = "escalation"
"""The tag of services that get only the critical problems which nobody has acknowledged in time."""
HEARTBEATS = ("start", "success", "failure")
"""The tags of heartbeat URLs."""
MAX_BYTES = 100_000
HEARTBEAT_TIMEOUT = 5.0
# `[TAG =] URL [# comment]`. The URL may be in quotes.
_LINE = re.compile(r"""(?:(?P<tag>[\w ,-]+?)\s*=\s*)?["']?(?P<url>(?P<scheme>[A-Za-z0-9]+)://.*?)["']?(?:\s+#.*)?""")
_APPRISE_TYPES = {State.OK: "success", State.WARNING: "warning", State.CRITICAL: "failure", State.UNKNOWN: "warning"}
_MIN_SECRET_LENGTH = 4
"""Shorter parts of a URL are not removed from error messages."""


@dataclass(frozen=True, slots=True)
class Service:
    """One line of the file: a notification service or a heartbeat URL."""

    url: str = field(repr=False)
    tag: str
    """Empty, `ESCALATION` or one of `HEARTBEATS`."""
    label: str
    """Names the service without showing its URL, as in `ntfys (line 3)`."""

    @property
    def id(self) -> str:
        """Identifies the service in the state file, without revealing its URL."""
        return hashlib.sha256(self.url.encode()).hexdigest()[:8]


def read_services(settings: NotifySettings) -> list[Service]:
    """Return the services, or none if the default file does not exist. Raises SettingsError."""
    path = settings.path
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        is_default_file = not settings.file
        if isinstance(error, FileNotFoundError) and is_default_file:
            return []
        raise SettingsError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        max_kilobytes = MAX_BYTES // 1000
        raise SettingsError(f"{path} is larger than {max_kilobytes} kB", hint="check notify.file")

    services: dict[tuple[str, str], Service] = {}
    lines = [line.strip() for line in decode_text(data, str(path)).splitlines()]
    for number, line in enumerate(lines, 1):
        if line and not line.startswith(("#", ";")):
            service = _parse_line(line, path, number)
            services.setdefault((service.url, service.tag), service)  # a repeated line counts once
    return list(services.values())


def _parse_line(line: str, path: Path, number: int) -> Service:
    """Parse one line of the file. `path` and the line's `number` are used in messages. Raises SettingsError."""
    match = _LINE.fullmatch(line)
    if not match:
        raise SettingsError(f"{path}, line {number}: invalid URL", hint="write one Apprise URL per line")

    tag = (match["tag"] or "").lower()
    scheme = match["scheme"].lower()
    known_tags = (ESCALATION, *HEARTBEATS)
    if tag and tag not in known_tags:
        choices = ", ".join(known_tags)
        raise SettingsError(f"{path}, line {number}: unknown tag", hint=f"use {choices}, or no tag")
    if tag in HEARTBEATS and scheme not in ("http", "https"):
        raise SettingsError(f"{path}, line {number}: invalid {tag} URL", hint="it must begin with https:// or http://")

    kind = tag or scheme
    return Service(match["url"], tag, label=f"{kind} (line {number})")


def parse_url(text: str) -> str:
    """Validate an Apprise URL that a user has entered, and return it. Raises UsageError, which does not show it."""
    line = text.strip()
    if line.isprintable():
        with suppress(SettingsError):
            service = _parse_line(line, path=Path(), number=1)  # these two only appear in errors, which are dropped
            if not service.tag:
                load_plugin(service)  # raises unless Apprise supports the URL
                return service.url
    raise UsageError(
        "invalid notification URL", hint="use an Apprise URL, such as ntfys://TOPIC, or jsons://HOST/PATH for a webhook"
    )


def add_service(settings: NotifySettings, url: str, undo: ExitStack) -> Service | None:
    """Append a URL to the file, and return its service. Return None if the file has it already.

    Closing `undo` restores the file. Raises SettingsError or StateError.
    """
    path = settings.path
    text = ""
    with files.translate_errors(path, "be written"):
        if not path.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            undo.callback(path.unlink, missing_ok=True)
        elif any(service.url == url and not service.tag for service in read_services(settings)):
            return None
        else:
            before = path.read_bytes()
            text = decode_text(before, str(path))
            permissions = path.stat().st_mode & 0o777
            undo.callback(files.write, path, before, permissions)
    files.write(path, "\n".join([*text.splitlines(), url, ""]))
    return read_services(settings)[-1]  # the line that was just appended


@lru_cache(256)
def load_plugin(service: Service) -> apprise.NotifyBase:
    """Return Apprise's object that sends to a service. Raises SettingsError.

    There is only one for each service, because it keeps to the rate of messages that the service allows.
    """
    import apprise

    warnings.filterwarnings("ignore", "'imghdr' is deprecated", DeprecationWarning)  # imported by a plugin
    asset = apprise.AppriseAsset(service_timeout=0)  # its timeout would abandon a thread that may still deliver
    asset.app_id = "gridtui"
    asset.app_desc = "gridtui"
    plugin = apprise.Apprise.instantiate(service.url, asset)
    if not plugin:
        raise SettingsError("invalid URL, or a service that Apprise does not support", hint="see `apprise --details`")
    return plugin


def send(service: Service, title: str, body: str, state: State, timeout: float) -> str:
    """Send one message, and return why that failed, or ''. Blocks.

    `state` selects Apprise's type of notification. A body that is too long for the service is shortened.
    """
    try:
        plugin: Any = load_plugin(service)
    except SettingsError as error:
        return str(error)
    import apprise

    # Apprise's default timeout of 4 s is too short. A slow service has usually accepted the message by then, so each
    # retry would deliver it again.
    plugin.socket_read_timeout = timeout
    plugin.socket_connect_timeout = timeout

    # By default (UPSTREAM), Apprise would pass on a text that is too long for the service.
    if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:
        plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
    if plugin.title_maxlen <= 0:
        # The service has no titles. Apprise would put the title before the text, where it wastes the room of an SMS.
        title = ""
    if plugin.overflow_mode == apprise.OverflowMode.TRUNCATE:  # unless the URL has `overflow=split`
        body = shorten(body, partial(_fits, plugin, title))

    with apprise.Apprise(plugin).notify(body, title, _APPRISE_TYPES[state], body_format="text") as result:
        if result:
            return ""
        # Read the log to its end: an unfinished iterator would keep one of Apprise's locks.
        log = list(result.logs())
        reason = log[0].message if log else "not accepted"
        return _redact(reason, service)


def _fits(plugin: Any, title: str, body: str) -> bool:
    """Whether Apprise would send all of `body` to the service of this plugin.

    The service's limits apply after Apprise has converted the text to the service's format, such as HTML.
    """
    from apprise import NotifyFormat
    from apprise.conversion import convert_between

    service_format = plugin.resolve_format(NotifyFormat.TEXT)
    converted = convert_between(NotifyFormat.TEXT, service_format, body)  # type: ignore[no-untyped-call]
    length = len(converted)
    if plugin.body_max_line_count > 0:
        line_breaks = converted.count("\n")
        if line_breaks >= plugin.body_max_line_count:
            return False
        length += line_breaks  # they become CR LF
    if plugin.overflow_amalgamate_title:  # the title counts towards the limit of the body
        # Apprise also reserves room for a counter such as ` [1/3]`, and for what separates the title from the body.
        length += len(title) + plugin.overflow_max_display_count_width + plugin.overflow_buffer
    return bool(length <= plugin.body_maxlen)


def send_test(service: Service, timeout: float) -> str:
    """Send a test message, and return why that failed, or ''. Blocks."""
    hostname = os.uname().nodename
    return send(service, "gridtui test", f"This is a test from gridtui on {hostname}.", State.OK, timeout)


def ping(service: Service) -> str:
    """Request a heartbeat URL, and return why that failed, or ''. Blocks."""
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import Request, urlopen

    try:
        url = urlsplit(service.url)
        # urllib does not understand `USER:PASSWORD@` in a URL, so the login moves into a header.
        login, _, host = url.netloc.rpartition("@")
        request = Request(url._replace(netloc=host).geturl())  # noqa: S310  # the scheme is checked
        if login:
            user_and_password = login if ":" in login else f"{login}:"
            secret = b64encode(unquote_to_bytes(user_and_password)).decode()
            request.add_unredirected_header("Authorization", f"Basic {secret}")
        urlopen(request, timeout=HEARTBEAT_TIMEOUT).close()  # noqa: S310
    except HTTPError as error:
        error.close()
        return f"HTTP status {error.code}"
    except (OSError, ValueError, HTTPException) as error:
        reason = getattr(error, "reason", error)
        return _redact(str(reason), service)
    return ""


def _redact(text: str, service: Service) -> str:
    """Sanitise an error message, and replace the parts of the service's URL in it with `…`. Any may be a secret."""
    _, _, after_scheme = service.url.partition("://")
    parts = re.split(r"[:/@?&=,]", after_scheme)
    spellings = {*parts, *map(unquote, parts)}  # with and without percent-encoding
    # The longest come first, because one secret may contain another.
    for secret in sorted(spellings, key=len, reverse=True):
        if len(secret) >= _MIN_SECRET_LENGTH:
            as_whole_word = rf"(?<![A-Za-z0-9]){re.escape(secret)}(?![A-Za-z0-9])"
            text = re.sub(as_whole_word, "…", text)
    return clean(text.rstrip("."), 200)
