"""The JSON form of events, states, nodes and facts in a recording.

A node's state is its verdict (how healthy it is, and why) and its reach (whether it answers). To save space, their keys
are single letters, and keys with a default value are left out:

    a row      v verdict, w the verdict before a change, c reach, e whether problems have only ended
    a verdict  s state, t since, l layer, f flapping, m maintenance, b blamed node, u mute, r reasons, p their phases
    a reach    t time, m ping method, l failed layer, e error, p pending, n needs a login, k TCP failure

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
from ..event_text import is_partial_recovery
from ..health.messages import find_expiry
from ..health.old_wording import derive_tcp_failure, read_phase


class RowKind(IntEnum):
    """The `kind` column of the table `happened`."""

    CHANGED = 1
    """A node's verdict has changed."""
    REBOOTED = 2
    NOTED = 3
    """A message in the event log."""
    STATE = 4
    """A snapshot, not an event."""


StateSnapshot = tuple[Verdict, Reach]


def dumps(value: Any) -> str:
    """Write a value as compact JSON."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _encode_verdict(verdict: Verdict) -> dict[str, Any]:
    """Return the stored form of a verdict. The module's docstring explains the keys."""
    data: dict[str, Any] = {"s": int(verdict.state), "t": verdict.since}
    if verdict.layer:
        data["l"] = str(verdict.layer)
    if verdict.flapping:
        data["f"] = 1
    if verdict.maintenance:
        data["m"] = 1
    if verdict.blamed:
        data["b"] = verdict.blamed
    mute = verdict.mute
    if mute:
        data["u"] = [str(mute.kind), mute.since, find_expiry(mute), mute.who, mute.why]
    if verdict.reasons:
        data["r"] = [_encode_reason(reason) for reason in verdict.reasons]
        # The phases are not part of "r", because earlier releases expect its entries to have six items.
        data["p"] = [reason.phase.value for reason in verdict.reasons]
    return data


def _encode_reason(reason: Reason) -> list[Any]:
    """Return the stored form of one problem of a node. Infinity and NaN become None, because JSON has neither."""
    value = reason.value
    if value is not None and not math.isfinite(value):
        value = None
    return [reason.key, int(reason.state), reason.text, reason.since, value, int(reason.soft)]


def _encode_reach(reach: Reach) -> dict[str, Any]:
    """Return the stored form of a node's reachability. The module's docstring explains the keys."""
    data: dict[str, Any] = {"t": reach.time, "m": str(reach.method)}
    if reach.failed:
        data["l"] = str(reach.failed)
    if reach.error:
        data["e"] = reach.error
    if reach.pending:
        data["p"] = 1
    if reach.needs_login:
        data["n"] = 1
    if reach.failed:
        # Stored even as None, because a missing key marks a recording of an earlier release.
        failure = reach.tcp_failure
        data["k"] = [failure.is_refused, failure.port] if failure else None
    return data


def encode_event(event: Event, reach: Reach | None) -> tuple[float, str | None, RowKind, str] | None:
    """Return the time, node, kind and body of an event's row, or None if this type of event is not stored.

    `reach` is that of the event's node at the time. It is stored only with a change of the verdict.
    """
    if isinstance(event, VerdictChanged):
        return event.time, event.node, RowKind.CHANGED, encode_change(event.before, event.after, reach)
    if isinstance(event, NodeRebooted):
        reboot = {"clean": event.clean, "booted": event.booted, "boots": event.boots, "since": event.counted_since}
        return event.time, event.node, RowKind.REBOOTED, dumps(reboot)
    if isinstance(event, MessageLogged):
        return event.time, event.node, RowKind.NOTED, encode_message(event.text, event.alarm)
    return None


def encode_message(text: str, is_alarm: bool = False) -> str:
    """Return the body of a NOTED row."""
    return dumps({"text": text, "alarm": int(is_alarm)})


def encode_change(before: Verdict, after: Verdict, reach: Reach | None) -> str:
    """Return the body of a CHANGED row."""
    body: dict[str, Any] = {"v": _encode_verdict(after), "w": _encode_verdict(before)}
    if reach is not None:
        body["c"] = _encode_reach(reach)
    if is_partial_recovery(before, after):
        body["e"] = 1  # it comes last, so that SQL can find it
    return dumps(body)


def encode_state(verdict: Verdict, reach: Reach) -> str:
    """Return the body of a STATE row."""
    return dumps({"v": _encode_verdict(verdict), "c": _encode_reach(reach)})


def loads(text: str) -> dict[str, Any]:
    """Parse a stored JSON object. Raises StateError if it is invalid, or not an object."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise StateError(f"the recording is damaged: {error}") from error
    if not isinstance(value, dict):
        raise StateError("the recording is damaged: invalid row")
    return value


def read_state(node: str, time: float, body: Mapping[str, Any]) -> StateSnapshot:
    """Return the state after a CHANGED or STATE row, from its parsed `body`.

    If the row has no reach, one is derived from the layer at which the verdict says that the node has failed.
    """
    try:
        verdict = _read_verdict(node, body["v"])
        reach = _read_reach(body["c"]) if "c" in body else Reach(time, failed=verdict.layer)
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        shown_name = clean(node)
        raise StateError(f"the recording is damaged: invalid state of {shown_name}") from error
    return verdict, reach


def read_event(kind: int, time: float, node: str | None, body: Mapping[str, Any]) -> Event | None:
    """Return the event in a row of the table `happened`, or None if the row is not an event."""
    try:
        if kind == RowKind.CHANGED and node is not None:
            before = _read_verdict(node, body["w"])
            after = _read_verdict(node, body["v"])
            return VerdictChanged(time, node, before, after)
        if kind == RowKind.REBOOTED and node is not None:
            # Whether the shutdown before the boot was clean, and when the node has booted. Either may be unknown.
            was_clean = None if body.get("clean") is None else bool(body["clean"])
            booted = _read_optional_number(body.get("booted"))
            boots = int(body["boots"]) if body.get("boots") else None
            counted_since = _read_optional_number(body.get("since")) or 0.0
            return NodeRebooted(time, node, was_clean, booted, boots, counted_since=counted_since)
        if kind == RowKind.NOTED:
            return MessageLogged(time, node, _read_text(body["text"]), bool(body.get("alarm")))
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise StateError("the recording is damaged: invalid event") from error
    return None


def locate_times(kind: int, body: dict[str, Any]) -> list[tuple[Any, str | int]]:
    """Return where the parsed body of a valid row has times: each is a dictionary or a list, and a key into it."""
    if kind == RowKind.NOTED:
        return []
    if kind == RowKind.REBOOTED:
        return [(body, key) for key in ("booted", "since") if body.get(key)]

    places: list[tuple[Any, str | int]] = [(body["c"], "t")] if "c" in body else []
    for verdict in (body[key] for key in ("v", "w") if key in body):
        places.append((verdict, "t"))
        places += [(reason, 3) for reason in verdict.get("r", ())]
        if "u" in verdict:  # the start and the end of the mute
            places += [(verdict["u"], index) for index in (1, 2) if verdict["u"][index] is not None]
    return places


def shift_times(kind: int, text: str, seconds: float) -> str:
    """Return the body of a valid row in which all times are `seconds` later. A time of 0 means none, and stays."""
    body = loads(text)
    for holder, key in locate_times(kind, body):
        if holder[key]:
            holder[key] += seconds
    return json.dumps(body, separators=(",", ":"))  # in ASCII, because the body may have halves of characters


def read_number(value: Any) -> float:
    """Return a stored value as a float. Raises ValueError or TypeError unless it is a finite number."""
    number = float(value)
    if not math.isfinite(number):
        raise ValueError("not a finite number")
    return number


def _read_optional_number(value: Any) -> float | None:
    return None if value is None else read_number(value)


def _read_text(value: Any) -> str:
    return clean(str(value))


def _read_optional_text(value: Any) -> str | None:
    return _read_text(value) if value else None


def _read_layer(value: Any) -> Layer | None:
    return Layer(value) if value else None


def _read_reason(entry: Any, stored_phase: object) -> Reason:
    """Undo `_encode_reason`. `stored_phase` is None in the recordings of earlier releases."""
    key, state, raw_text, since, value, soft = entry
    rule, object_name = split_key(_read_text(key))
    text = _read_text(raw_text)
    return Reason(
        rule=rule,
        state=State(state),
        text=text,
        since=read_number(since),
        value=_read_optional_number(value),
        soft=bool(soft),
        object=object_name,
        phase=read_phase(stored_phase, text),  # without a stored phase, it is derived from the text
    )


def _read_verdict(node: str, data: Mapping[str, Any]) -> Verdict:
    """Undo `_encode_verdict`."""
    entries = data.get("r", ())
    phases = data.get("p", [None] * len(entries))
    reasons = tuple(_read_reason(entry, phase) for entry, phase in zip(entries, phases, strict=True))
    return Verdict(
        node,
        state=State(data["s"]),
        since=read_number(data["t"]),
        layer=_read_layer(data.get("l")),
        reasons=reasons,
        flapping=bool(data.get("f")),
        maintenance=bool(data.get("m")),
        blamed=_read_optional_text(data.get("b")),
        mute=_read_mute(node, data["u"]) if "u" in data else None,
    )


def _read_mute(node: str, data: Any) -> Mute:
    """Read the stored mute of a node, which silences its alerts."""
    kind, since, until, who, why = data
    return Mute(
        MuteKind(kind),
        node,
        since=read_number(since),
        until=_read_optional_number(until),
        who=_read_text(who),
        why=_read_text(why),
    )


def _read_reach(data: Mapping[str, Any]) -> Reach:
    """Undo `_encode_reach`."""
    return Reach(
        time=read_number(data["t"]),
        failed=_read_layer(data.get("l")),
        error=_read_text(data.get("e", "")),
        method=PingMethod(data["m"]),
        pending=bool(data.get("p")),
        needs_login=bool(data.get("n")),
        tcp_failure=_read_tcp_failure(data),
    )


def _read_tcp_failure(data: Mapping[str, Any]) -> TcpFailure | None:
    """Read how the TCP connection of a stored reach failed. Earlier releases had that only in the error's text."""
    if "k" not in data:
        return derive_tcp_failure(str(data.get("e", "")))
    if data["k"] is None:
        return None
    is_refused, port = data["k"]
    return TcpFailure(bool(is_refused), None if port is None else int(port))


# ---- nodes and facts ----

_NODE_FIELDS = ("address", "port", "user", "local", "parent", "maintenance", "interval", "ping_interval")
_MIN_INTERVAL = 0.05
"""Seconds. A shorter interval in a file is raised to this."""


def encode_node(node: Node) -> str:
    """Encode the fields that screens and selections need.

    Variables are omitted because they may hold secrets, and so are the fields that the inventory encrypts.
    """
    data: dict[str, Any] = {}
    for name in _NODE_FIELDS:
        value = getattr(node, name)
        if name not in node.encrypted and value not in (None, False):
            data[name] = value
    data["groups"] = list(node.groups)
    data["labels"] = {} if "labels" in node.encrypted else dict(node.labels)
    return dumps(data)


def read_node(name: str, data: Mapping[str, Any]) -> Node:
    """Undo `encode_node`."""
    shown_name = clean(name)
    try:
        port = data.get("port")
        labels = dict(data.get("labels", {}))
        return Node(
            name=shown_name,
            address=_read_text(data.get("address", name)),
            port=None if port is None else int(port),
            user=_read_optional_text(data.get("user")),
            local=bool(data.get("local")),
            groups=tuple(_read_text(group) for group in data.get("groups", ())),
            labels={_read_text(key): _read_text(value) for key, value in labels.items()},
            parent=_read_optional_text(data.get("parent")),
            maintenance=bool(data.get("maintenance")),
            interval=_read_interval(data.get("interval")),
            ping_interval=_read_interval(data.get("ping_interval")),
        )
    except (TypeError, ValueError, OverflowError) as error:
        raise StateError(f"the recording is damaged: invalid node {shown_name}") from error


def _read_interval(value: Any) -> float | None:
    return None if value is None else max(_MIN_INTERVAL, read_number(value))


_FACT_TYPES = {name: hint for name, hint in get_type_hints(Facts).items() if name not in ("node", "extra")}
"""The facts that are stored, each with its type."""


def encode_facts(facts: Facts) -> str:
    """Encode a node's facts. Empty ones are left out."""
    data: dict[str, Any] = {}
    for field in fields(facts):
        value = getattr(facts, field.name)
        if field.name in _FACT_TYPES and value:
            data[field.name] = sorted(value) if isinstance(value, frozenset) else value
    return dumps(data)


def read_facts(node: str, data: Mapping[str, Any]) -> Facts:
    """Undo `encode_facts`. Invalid fields are skipped."""
    values: dict[str, Any] = {}
    for name, fact_type in _FACT_TYPES.items():
        value = data.get(name)
        if fact_type is str and isinstance(value, str):
            values[name] = clean(value)
        elif fact_type in (int, float) and isinstance(value, int | float) and math.isfinite(value):
            values[name] = fact_type(value)
        elif isinstance(value, list):
            texts = [_read_text(item) for item in value]
            # JSON has only lists. In `Facts`, the capabilities are a set, and the other collections are tuples.
            values[name] = frozenset(texts) if name == "capabilities" else tuple(texts)
    return Facts(node, **values)
