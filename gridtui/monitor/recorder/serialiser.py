"""The JSON form of events, states, nodes and facts in a recording.

Input is untrusted: decoders sanitise every text and raise StateError for invalid data.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import fields
from enum import IntEnum
from typing import Any, get_type_hints

from ...errors import StateError
from ...events import Event, MessageLogged, NodeRebooted, VerdictChanged
from ...model import (
    Facts,
    Layer,
    Mute,
    MuteKind,
    Node,
    PingMethod,
    Reach,
    Reason,
    State,
    TcpFailure,
    Verdict,
    clean,
    split_key,
)
from ..health.old_wording import derive_tcp_failure, read_phase


class RowKind(IntEnum):
    """The `kind` column of the table `happened`."""

    CHANGED = 1
    REBOOTED = 2
    NOTED = 3
    STATE = 4
    """A snapshot, not an event."""


StateSnapshot = tuple[Verdict, Reach]


def dumps(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _encode_verdict(value: Verdict) -> dict[str, Any]:
    data: dict[str, Any] = {"s": int(value.state), "t": value.since}
    if value.layer:
        data["l"] = str(value.layer)
    if value.flapping:
        data["f"] = 1
    if value.maintenance:
        data["m"] = 1
    if value.blamed:
        data["b"] = value.blamed
    mute = value.mute
    if mute:
        data["u"] = [str(mute.kind), mute.since, mute.until, mute.who, mute.why]
    if value.reasons:
        data["r"] = [_encode_reason(reason) for reason in value.reasons]
        # Not in "r", whose entries must keep their length for earlier releases.
        data["p"] = [reason.phase.value for reason in value.reasons]
    return data


def _encode_reason(reason: Reason) -> list[Any]:
    value = reason.value if reason.value is not None and math.isfinite(reason.value) else None
    return [reason.key, int(reason.state), reason.text, reason.since, value, int(reason.soft)]


def _encode_reach(value: Reach) -> dict[str, Any]:
    data: dict[str, Any] = {"t": value.time, "m": str(value.method)}
    if value.failed:
        data["l"] = str(value.failed)
    if value.error:
        data["e"] = value.error
    if value.pending:
        data["p"] = 1
    if value.needs_login:
        data["n"] = 1
    if value.failed:
        failure = value.tcp_failure
        data["k"] = [failure.is_refused, failure.port] if failure else None
    return data


def encode_event(event: Event, reach: Reach | None) -> tuple[float, str | None, RowKind, str] | None:
    """Return time, node, kind and body, or None if this type of event is not stored."""
    if isinstance(event, VerdictChanged):
        body = {"v": _encode_verdict(event.after), "w": _encode_verdict(event.before)}
        if reach is not None:
            body["c"] = _encode_reach(reach)
        return event.time, event.node, RowKind.CHANGED, dumps(body)
    if isinstance(event, NodeRebooted):
        return event.time, event.node, RowKind.REBOOTED, dumps({"clean": event.clean, "booted": event.booted})
    if isinstance(event, MessageLogged):
        return event.time, event.node, RowKind.NOTED, dumps({"text": event.text, "alarm": int(event.alarm)})
    return None


def encode_state(verdict: Verdict, reach: Reach) -> str:
    return dumps({"v": _encode_verdict(verdict), "c": _encode_reach(reach)})


def loads(text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise StateError(f"the recording is damaged: {error}") from error
    if not isinstance(value, dict):
        raise StateError("the recording is damaged: invalid row")
    return value


def read_state(node: str, time: float, body: Mapping[str, Any]) -> StateSnapshot:
    """Return the state after a CHANGED or STATE row."""
    try:
        verdict = _read_verdict(node, body["v"])
        reach = _read_reach(body["c"]) if "c" in body else Reach(time, verdict.layer)
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise StateError(f"the recording is damaged: invalid state of {clean(node)}") from error
    return verdict, reach


def read_event(kind: int, time: float, node: str | None, body: Mapping[str, Any]) -> Event | None:
    """Return None if the row is not an event."""
    try:
        if kind == RowKind.CHANGED and node is not None:
            return VerdictChanged(time, node, _read_verdict(node, body["w"]), _read_verdict(node, body["v"]))
        if kind == RowKind.REBOOTED and node is not None:
            was_clean = None if body.get("clean") is None else bool(body["clean"])
            booted = None if body.get("booted") is None else read_number(body["booted"])
            return NodeRebooted(time, node, was_clean, booted)
        if kind == RowKind.NOTED:
            return MessageLogged(time, node, clean(str(body["text"])), bool(body.get("alarm")))
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise StateError("the recording is damaged: invalid event") from error
    return None


def read_number(value: Any) -> float:
    """Raises ValueError or TypeError unless `value` is a finite number."""
    number = float(value)
    if not math.isfinite(number):
        raise ValueError("not a finite number")
    return number


def _read_reason(entry: Any, stored_phase: object) -> Reason:
    key, code, text, since, value, soft = entry
    rule, name = split_key(clean(str(key)))
    text = clean(str(text))
    value = None if value is None else read_number(value)
    phase = read_phase(stored_phase, text)
    return Reason(rule, State(code), text, read_number(since), value, bool(soft), name, phase=phase)


def _read_verdict(node: str, data: Mapping[str, Any]) -> Verdict:
    entries = data.get("r", ())
    phases = data.get("p", [None] * len(entries))
    reasons = tuple(_read_reason(entry, phase) for entry, phase in zip(entries, phases, strict=True))
    layer = data.get("l")
    blamed = data.get("b")
    return Verdict(
        node,
        State(data["s"]),
        read_number(data["t"]),
        Layer(layer) if layer else None,
        reasons,
        bool(data.get("f")),
        bool(data.get("m")),
        clean(str(blamed)) if blamed else None,
        _read_mute(node, data["u"]) if "u" in data else None,
    )


def _read_mute(node: str, data: Any) -> Mute:
    kind, since, until, who, why = data
    return Mute(
        MuteKind(kind),
        node,
        read_number(since),
        None if until is None else read_number(until),
        clean(str(who)),
        clean(str(why)),
    )


def _read_reach(data: Mapping[str, Any]) -> Reach:
    layer = data.get("l")
    return Reach(
        read_number(data["t"]),
        Layer(layer) if layer else None,
        clean(str(data.get("e", ""))),
        PingMethod(data["m"]),
        bool(data.get("p")),
        bool(data.get("n")),
        tcp_failure=_read_tcp_failure(data),
    )


def _read_tcp_failure(data: Mapping[str, Any]) -> TcpFailure | None:
    if "k" not in data:
        return derive_tcp_failure(str(data.get("e", "")))
    if data["k"] is None:
        return None
    is_refused, port = data["k"]
    return TcpFailure(bool(is_refused), None if port is None else int(port))


# ---- nodes and facts ----

_NODE = ("address", "port", "user", "local", "parent", "maintenance", "interval", "ping_interval")


def encode_node(node: Node) -> str:
    """Encode the fields that screens and selections need. Variables are omitted because they may hold secrets."""
    names = [name for name in _NODE if name not in node.encrypted]
    data: dict[str, Any] = {name: value for name in names if (value := getattr(node, name)) not in (None, False)}
    labels = {} if "labels" in node.encrypted else dict(node.labels)
    return dumps(data | {"groups": list(node.groups), "labels": labels})


def read_node(name: str, data: Mapping[str, Any]) -> Node:
    try:
        port = data.get("port")
        interval = data.get("interval")
        ping = data.get("ping_interval")
        return Node(
            clean(name),
            clean(str(data.get("address", name))),
            None if port is None else int(port),
            clean(str(data["user"])) if data.get("user") else None,
            bool(data.get("local")),
            groups=tuple(clean(str(group)) for group in data.get("groups", ())),
            labels={clean(str(key)): clean(str(value)) for key, value in dict(data.get("labels", {})).items()},
            parent=clean(str(data["parent"])) if data.get("parent") else None,
            maintenance=bool(data.get("maintenance")),
            interval=None if interval is None else max(0.05, read_number(interval)),
            ping_interval=None if ping is None else max(0.05, read_number(ping)),
        )
    except (TypeError, ValueError, OverflowError) as error:
        raise StateError(f"the recording is damaged: invalid node {clean(name)}") from error


_FACTS = {name: hint for name, hint in get_type_hints(Facts).items() if name not in ("node", "extra")}


def encode_facts(facts: Facts) -> str:
    data: dict[str, Any] = {}
    for field in fields(facts):
        value = getattr(facts, field.name)
        if field.name not in ("node", "extra") and value:
            data[field.name] = sorted(value) if isinstance(value, frozenset) else value
    return dumps(data)


def read_facts(node: str, data: Mapping[str, Any]) -> Facts:
    """Invalid fields are skipped."""
    values: dict[str, Any] = {}
    for name, hint in _FACTS.items():
        value = data.get(name)
        if hint is str and isinstance(value, str):
            values[name] = clean(value)
        elif hint in (int, float) and isinstance(value, int | float) and math.isfinite(value):
            values[name] = hint(value)
        elif isinstance(value, list):
            texts = [clean(str(item)) for item in value]
            values[name] = frozenset(texts) if name == "capabilities" else tuple(texts)
    return Facts(node, **values)
