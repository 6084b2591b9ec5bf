"""The file that lists notification services and heartbeat URLs, and sending to them. The URLs are secrets: messages name their line."""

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
from .alerts import shorten

if TYPE_CHECKING:
    import apprise

ESCALATION = "escalation"
HEARTBEATS = ("start", "success", "failure")
MAX_BYTES = 100_000
HEARTBEAT_TIMEOUT = 5.0
_LINE = re.compile(r"""(?:([\w ,-]+?)\s*=\s*)?["']?(([A-Za-z0-9]+)://.*?)["']?(?:\s+#.*)?""")
_TYPES = {State.OK: "success", State.WARNING: "warning", State.CRITICAL: "failure", State.UNKNOWN: "warning"}


@dataclass(frozen=True, slots=True)
class Service:
    url: str = field(repr=False)
    tag: str
    """Empty, `ESCALATION` or one of `HEARTBEATS`."""
    label: str

    @property
    def id(self) -> str:
        return hashlib.sha256(self.url.encode()).hexdigest()[:8]


def read_services(settings: NotifySettings) -> list[Service]:
    """Return the services, or none if the default file does not exist. Raises SettingsError."""
    path = settings.path
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        if isinstance(error, FileNotFoundError) and not settings.file:
            return []
        raise SettingsError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > MAX_BYTES:
        raise SettingsError(f"{path} is larger than {MAX_BYTES // 1000} kB", hint="check notify.file")
    services: dict[tuple[str, str], Service] = {}
    for number, line in enumerate(map(str.strip, decode_text(data, str(path)).splitlines()), 1):
        if line and not line.startswith(("#", ";")):
            service = _parse_line(line, path, number)
            services.setdefault((service.url, service.tag), service)
    return list(services.values())


def _parse_line(line: str, path: Path, number: int) -> Service:
    match = _LINE.fullmatch(line)
    if not match:
        raise SettingsError(f"{path}, line {number}: invalid URL", hint="write one Apprise URL per line")
    tag = (match[1] or "").lower()
    url = match[2]
    scheme = match[3].lower()
    if tag not in ("", ESCALATION, *HEARTBEATS):
        raise SettingsError(
            f"{path}, line {number}: unknown tag", hint=f"use {', '.join((ESCALATION, *HEARTBEATS))}, or no tag"
        )
    if tag in HEARTBEATS and scheme not in ("http", "https"):
        raise SettingsError(f"{path}, line {number}: invalid {tag} URL", hint="it must begin with https:// or http://")
    return Service(url, tag, f"{tag or scheme} (line {number})")


def parse_url(text: str) -> str:
    """Return the Apprise URL that a user has entered. Raises UsageError, which does not repeat it."""
    with suppress(SettingsError):
        if text.strip().isprintable() and not (service := _parse_line(text.strip(), Path(), 1)).tag:
            load_plugin(service)
            return service.url
    raise UsageError(
        "invalid notification URL", hint="use an Apprise URL, such as ntfys://TOPIC, or jsons://HOST/PATH for a webhook"
    )


def add_service(settings: NotifySettings, url: str, undo: ExitStack) -> Service | None:
    """Append a URL to the file, unless it is there. `undo` takes it back. Raises SettingsError or StateError."""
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
            undo.callback(files.write, path, before, path.stat().st_mode & 0o777)
    files.write(path, "\n".join([*text.splitlines(), url, ""]))
    return read_services(settings)[-1]


@lru_cache(256)
def load_plugin(service: Service) -> apprise.NotifyBase:
    """One object per service, because it keeps the pace that the service allows. Raises SettingsError."""
    import apprise

    warnings.filterwarnings("ignore", "'imghdr' is deprecated", DeprecationWarning)  # imported by a plugin
    asset = apprise.AppriseAsset(service_timeout=0)  # its timeout would abandon a thread that may still deliver
    asset.app_id = asset.app_desc = "gridtui"
    plugin = apprise.Apprise.instantiate(service.url, asset)
    if not plugin:
        raise SettingsError("invalid URL, or a service that Apprise does not support", hint="see `apprise --details`")
    return plugin


def send(service: Service, title: str, body: str, state: State, timeout: float) -> str:
    """Send one message, and return why that failed, or ''. Blocks."""
    try:
        plugin: Any = load_plugin(service)
    except SettingsError as error:
        return str(error)
    import apprise

    # A slow service has usually accepted the message. With Apprise's 4 s, each retry would deliver it again.
    plugin.socket_read_timeout = plugin.socket_connect_timeout = timeout
    if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:
        plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
    if plugin.title_maxlen <= 0:  # Apprise would put it before the text, where it displaces a problem from an SMS
        title = ""
    if plugin.overflow_mode == apprise.OverflowMode.TRUNCATE:  # unless the URL has `overflow=split`
        body = shorten(body, partial(_fits, plugin, title))
    with apprise.Apprise(plugin).notify(body, title, _TYPES[state], body_format="text") as result:
        return "" if result else _redact(next((entry.message for entry in result.logs()), "not accepted"), service)


def _fits(plugin: Any, title: str, body: str) -> bool:
    """Whether Apprise sends all of `body`. The limits apply after it has converted the text to the service's format."""
    from apprise import NotifyFormat
    from apprise.conversion import convert_between

    converted = convert_between(NotifyFormat.TEXT, plugin.resolve_format(NotifyFormat.TEXT), body)  # type: ignore[no-untyped-call]
    length = len(converted)
    if plugin.body_max_line_count > 0:
        line_breaks = converted.count("\n")
        if line_breaks >= plugin.body_max_line_count:
            return False
        length += line_breaks  # they become CR LF
    if plugin.overflow_amalgamate_title:  # one limit holds for both
        length += len(title) + plugin.overflow_max_display_count_width + plugin.overflow_buffer
    return bool(length <= plugin.body_maxlen)


def send_test(service: Service, timeout: float) -> str:
    return send(service, "gridtui test", f"This is a test from gridtui on {os.uname().nodename}.", State.OK, timeout)


def ping(service: Service) -> str:
    """Request a heartbeat URL, and return why that failed, or ''. Blocks."""
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import Request, urlopen

    try:
        url = urlsplit(service.url)
        login, _, host = url.netloc.rpartition("@")
        request = Request(url._replace(netloc=host).geturl())  # noqa: S310  # the scheme is checked
        if login:
            secret = b64encode(unquote_to_bytes(login if ":" in login else f"{login}:")).decode()
            request.add_unredirected_header("Authorization", f"Basic {secret}")
        urlopen(request, timeout=HEARTBEAT_TIMEOUT).close()  # noqa: S310
    except HTTPError as error:
        error.close()
        return f"HTTP status {error.code}"
    except (OSError, ValueError, HTTPException) as error:
        return _redact(str(getattr(error, "reason", error)), service)
    return ""


def _redact(text: str, service: Service) -> str:
    parts = re.split(r"[:/@?&=,]", service.url.partition("://")[2])
    for part in sorted({*parts, *map(unquote, parts)}, key=len, reverse=True):
        if len(part) >= 4:
            text = re.sub(rf"(?<![A-Za-z0-9]){re.escape(part)}(?![A-Za-z0-9])", "…", text)
    return clean(text.rstrip("."), 200)
