"""The messages between the team's watcher and a client. Each connection carries one request and its reply.

A request is a line of JSON with `protocol`, `kind` and `fields`. `relay` adds a line with the offset of the clocks. A
reply is a line of JSON with `protocol`, and either `refusal` or `fields`. Any `size` bytes of payload follow it.

Each side may be another release, and neither trusts the other's data. Kinds and fields may be added, and unknown fields
are ignored. Any other change needs a new `VERSION`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

from ...errors import GridtuiError
from ...model import clean

VERSION = 1
MAX_REQUEST = 4 << 20
"""Bytes. That is enough to mute 5,000 nodes at once."""
MAX_WAIT = 15.0
"""Seconds for which the watcher holds back its reply to a client that waits for a change."""
_MAX_OFFSET = 1e10


class Refusal(StrEnum):
    """Why the watcher does not answer a request."""

    NO_ACCESS = "no-access"
    OTHER_VERSION = "other-version"
    UNKNOWN_KIND = "unknown-kind"
    INVALID = "invalid"
    FAILED = "failed"


class RequestRefused(Exception):
    """The watcher does not answer a request. The message is for the client's user."""

    def __init__(self, refusal: Refusal, text: str = "") -> None:
        super().__init__(text)
        self.refusal = refusal


class WatcherError(GridtuiError):
    """The team's watcher cannot be used. `is_lasting` says that a person has to change something first."""

    def __init__(self, watcher: str, reason: str, *, hint: str = "", is_lasting: bool = False) -> None:
        super().__init__(f"cannot use the watcher {watcher}: {reason}", hint=hint)
        self.reason = reason
        self.is_lasting = is_lasting


class Request(NamedTuple):
    """A request, as the watcher gets it."""

    kind: str
    fields: Mapping[str, Any]
    offset: float
    """The seconds by which the watcher's clock is ahead of the client's."""
    login: str
    """Who has sent it, according to the kernel."""


class Reply(NamedTuple):
    """What the watcher has to say to one kind of request."""

    fields: Mapping[str, Any]
    payload: bytes = b""


@dataclass(frozen=True, slots=True)
class Answer:
    """A reply, as the client gets it. `fields` and `payload` are untrusted."""

    fields: Mapping[str, Any]
    payload: bytes = b""
    offset: float = 0.0
    """The seconds by which the watcher's clock is ahead of ours; 0 if they differ by a few seconds at most."""
    instance: str = ""
    """Changes with each start of the watcher."""
    is_own: bool = False
    """Whether the watcher uses this process's state directory."""
    login: str = ""
    """Our name on the watcher."""
    owner: str = ""
    """The login that runs the watcher."""
    group: str = ""
    """The group with which the watcher is shared, if any."""

    @property
    def cannot_record(self) -> bool:
        """Whether the watcher says that it fails to write its history."""
        return self.fields.get("cannot_record") is True

    @property
    def cannot_notify(self) -> bool:
        """Whether the watcher says that it fails to send its notifications."""
        return self.fields.get("cannot_notify") is True

    def list_faults(self, watcher: str) -> list[GridtuiError]:
        """Return what the watcher with this name says that it fails to do."""
        faults = []
        if self.cannot_notify:
            text = f"the watcher {watcher} cannot send its notifications, so alerts may not reach you"
            faults.append(GridtuiError(text, hint=f"fix: on {watcher}, run `gridtui notify` as {self.owner}"))
        if self.cannot_record:
            faults.append(describe_lost_recording(watcher))
        return faults


def describe_lost_recording(watcher: str) -> GridtuiError:
    text = f"the watcher {watcher} cannot write its history, which lacks the latest events and values"
    hint = f"fix: see the cause, such as a full disk, in the monitor's log on {watcher}, or set history.on there"
    return GridtuiError(text, hint=hint)


def encode_request(kind: str, fields: Mapping[str, Any]) -> str:
    return json.dumps({"protocol": VERSION, "kind": kind, "fields": fields}, allow_nan=False)


def decode_request(line: bytes, offset_line: bytes, login: str) -> Request:
    """Read the two lines of a request. Raises RequestRefused."""
    document = _parse_object(line)
    if not isinstance(document.get("protocol"), int):
        raise RequestRefused(Refusal.INVALID)
    if document["protocol"] != VERSION:
        raise RequestRefused(Refusal.OTHER_VERSION)

    kind = document.get("kind")
    fields = document.get("fields")
    offset = _read_offset(_parse(offset_line))
    if not isinstance(kind, str) or not isinstance(fields, dict) or offset is None:
        raise RequestRefused(Refusal.INVALID)
    return Request(kind, fields, offset, login)


def encode_reply(reply: Reply, *, instance: str, login: str, group: str) -> bytes:
    header = {"fields": reply.fields, "size": len(reply.payload), "instance": instance, "login": login, "group": group}
    return _encode_header(header) + reply.payload


def encode_refusal(refused: RequestRefused, *, login: str, group: str) -> bytes:
    return _encode_header({"refusal": refused.refusal, "text": str(refused), "login": login, "group": group})


def _encode_header(header: Mapping[str, Any]) -> bytes:
    return json.dumps({"protocol": VERSION, **header}).encode() + b"\n"


def decode_answer(watcher: str, output: bytes) -> Answer:
    """Read what `relay` has printed. `watcher` is the node's name. Raises WatcherError."""
    relay_line, _, reply = output.partition(b"\n")
    header_line, _, payload = reply.partition(b"\n")
    relayed = _parse_object(relay_line)
    header = _parse_object(header_line)
    if "owner" not in relayed:
        raise WatcherError(watcher, "its reply is invalid")
    if relayed["owner"] is None:
        hint = "fix: restart its service there, or start `gridtui watch --share GROUP` in the current release"
        raise WatcherError(watcher, "no monitor there is running, or none is shared with you", hint=hint)

    owner = _read_name(relayed["owner"])
    if header.get("refusal") == Refusal.NO_ACCESS:
        raise _explain_no_access(watcher, header)
    if relayed.get("is_trusted") is not True:
        reason = f"its socket belongs to {owner}, who has no group in common with you"
        raise WatcherError(watcher, reason, hint="fix: ask its administrator", is_lasting=True)
    if not header_line:
        raise WatcherError(watcher, "it closed the connection without a reply")
    _raise_if_refused(watcher, header)

    fields = header.get("fields")
    offset = _read_offset(relayed.get("offset"))
    if not isinstance(fields, dict) or offset is None or header.get("size") != len(payload):
        raise WatcherError(watcher, "its reply is invalid or incomplete")
    return Answer(
        fields,
        payload,
        offset,
        instance=_read_name(header.get("instance")),
        login=_read_name(header.get("login")),
        owner=owner,
        group=_read_name(header.get("group")),
    )


def _explain_no_access(watcher: str, header: Mapping[str, Any]) -> WatcherError:
    import shlex

    login = _read_name(header.get("login"))
    group = _read_name(header.get("group"))
    if not group:
        hint = "fix: start it with `gridtui watch --share GROUP`"
        return WatcherError(watcher, f"it is not shared with your login {login}", hint=hint, is_lasting=True)
    command = shlex.join(["sudo", "gpasswd", "--add", login, group])
    reason = f"your login {login} is not in its group {group}"
    return WatcherError(watcher, reason, hint=f"fix: on {watcher}, run `{command}`", is_lasting=True)


def _raise_if_refused(watcher: str, header: Mapping[str, Any]) -> None:
    """Raise WatcherError if a reply is a refusal, or is in another version of the protocol."""
    version = header.get("protocol")
    refusal = header.get("refusal")
    if not isinstance(version, int):
        raise WatcherError(watcher, "its reply is invalid or incomplete")
    if version > VERSION:
        raise WatcherError(watcher, "it runs a newer gridtui", hint="fix: upgrade gridtui here", is_lasting=True)
    if version < VERSION or refusal == Refusal.UNKNOWN_KIND:
        hint = "fix: upgrade gridtui there, and restart it"
        raise WatcherError(watcher, "it runs an older gridtui", hint=hint, is_lasting=True)
    if refusal is not None:
        raise WatcherError(watcher, clean(str(header.get("text") or "it has refused the request"), 500))


def _parse(line: bytes) -> Any:
    """Return the value of a line of JSON; None if it is invalid."""
    try:
        return json.loads(line)
    except ValueError, RecursionError:
        return None


def _parse_object(line: bytes) -> dict[str, Any]:
    value = _parse(line)
    return value if isinstance(value, dict) else {}


def _read_offset(value: Any) -> float | None:
    is_valid = isinstance(value, int | float) and abs(value) < _MAX_OFFSET and math.isfinite(value)
    return float(value) if is_valid else None


def _read_name(value: Any) -> str:
    return clean(value, 100) if isinstance(value, str) else ""
