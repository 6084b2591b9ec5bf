"""The simulated job runner, which implements the line protocol of `gridtui.jobs.runner`.

No command is executed: `spool` predicts each outcome. There is no staging, so inputs and outputs are unsupported.
"""

from __future__ import annotations

import base64
import re
import time
from collections.abc import Callable, Sequence

from .machine import Machine
from .spool import MAX_ATTEMPTS, SimAttempt, predict_outcome

SERVE = re.compile(r"exec /bin/sh -c .*/runner-[0-9a-f]{16}.* serve ([0-9a-f]{8}|-) /bin/sh'?", re.DOTALL)
"""The command that opens the channel."""

_LINE = 1 << 16
_TEXTS = 512
_TEXT = 1 << 18
_NONCE = re.compile(r"[0-9a-f]{32}")
_KEY = re.compile(r"[0-9a-f]{8}\.[1-9][0-9]{0,8}\.(?:-|[0-9]{1,9})\.[1-9][0-9]{0,5}")
_PAIR = re.compile(r"(?:^|\s)'?(GRIDTUI_[A-Z]{1,16})=([^']*?)(?='?(?:\s|$))")
_COUNT = re.compile(r"-?[0-9]{1,15}")


class SimRunner:
    """One runner channel. Attempts are in the machine's spool and outlive the channel."""

    drops_requests = False

    def __init__(self, machine: Machine, clock: Callable[[], float] = time.time) -> None:
        self.status: int | None = None
        self.stderr = b""
        self._machine = machine
        self._clock = clock
        self._buffer = b""
        self._nonce = ""
        self._texts: dict[str, bytes] = {"0": b""}
        self._remaining = 0
        self._name = ""
        self._pieces: list[bytes] = []
        self._variables = self._gpus = ""
        self._out: list[str] = []
        machine.spool.listeners.add(self._on_change)

    @property
    def wake_at(self) -> float | None:
        if self.status is not None or not self._nonce:
            return None
        return self._machine.spool.next()

    def feed(self, data: bytes) -> bytes:
        self._buffer += data
        *lines, self._buffer = self._buffer.split(b"\n")
        if len(self._buffer) > _LINE:
            self._exit(2)
        self._machine.advance(self._clock())
        for line in lines:
            if self.status is not None:
                break
            self._handle_line(line)
        replies = "".join(self._out)
        self._out = []
        return replies.encode("utf-8", "surrogateescape")

    def end_input(self) -> bytes:
        self._exit(0)
        return b""

    def _exit(self, status: int) -> None:
        self._machine.spool.listeners.discard(self._on_change)
        self._buffer = b""
        self.status = status if self.status is None else self.status

    def _handle_line(self, line: bytes) -> None:
        if self._remaining:
            self._piece(line)
            return
        if line.startswith(b"x "):
            self._variables = line[2:].decode("utf-8", "surrogateescape")
            return
        if line.startswith(b"n "):
            self._gpus = "+".join(word.decode() for word in line.split()[4:] if word.isdigit())
            return
        if line == b"bye":
            self._exit(0)
            return
        args = line.decode("utf-8", "replace").split()
        if len(args) < 2 or not _COUNT.fullmatch(args[0]):
            return
        number, verb, *rest = args
        handler = _VERBS.get(verb)
        if handler is None or (verb != "hello" and not self._nonce):
            return
        handler(self, number, rest)
        if number != "0":
            self._send(number, ".")

    def _send(self, number: str, text: str) -> None:
        self._out.append(f"@{self._nonce} {number} {text}\n")

    def _on_change(self, attempt: SimAttempt) -> None:
        if self._nonce:
            self._send("!", f"{attempt.key} {_state(attempt, self._clock())}")

    # Request handlers.

    def _hello(self, number: str, args: Sequence[str]) -> None:
        if not args or not _NONCE.fullmatch(args[0]):
            self._exit(2)
            return
        self._nonce = args[0]
        self._send(number, f"boot {self._machine.boot_id}")
        self._send(number, "home /home/sim/.local/state/gridtui/jobs")
        for level in ("plain", "limits ulimit", "bwrap"):
            self._send(number, f"level {level}")
        self._beat(number, args)

    def _beat(self, number: str, args: Sequence[str]) -> None:
        volume = self._machine.profile.hardware.volumes[-1]
        self._send(number, f"free {int(volume.size * (1 - volume.used))}")

    def _text(self, number: str, args: Sequence[str]) -> None:
        if len(args) != 2 or not _COUNT.fullmatch(args[1]) or len(self._texts) > _TEXTS:
            self._exit(2)
            return
        self._name, self._remaining, self._pieces = args[0], max(0, int(args[1])), []
        if not self._remaining:
            self._texts[self._name] = b""

    def _piece(self, line: bytes) -> None:
        if line[:1] in (b"=", b"-"):
            self._pieces.append(line[1:] + (b"\n" if line[:1] == b"=" else b""))
            self._remaining -= 1
        if sum(map(len, self._pieces[-64:])) > _TEXT or len(self._pieces) > 4096:
            self._exit(2)
        elif not self._remaining:
            self._texts[self._name] = b"".join(self._pieces)

    def _drop(self, number: str, args: Sequence[str]) -> None:
        for name in args:
            self._texts.pop(name, None)

    def _start(self, number: str, args: Sequence[str]) -> None:
        if len(args) != 11 or not _KEY.fullmatch(args[0]):
            return
        key, _, command, script, inputs, wall, _, _, _, level, _ = args
        variables = self._variables
        self._variables = ""
        spool = self._machine.spool
        now = self._clock()
        if key not in spool.attempts:
            reason = "simulated nodes do not support inputs" if inputs != "0" else "too many stored attempts"
            if inputs != "0" or len(spool.attempts) >= MAX_ATTEMPTS:
                ended = f"ended exit=- cause=refused level={level} took=0 cpu=- memory=- wrote=0 why={reason}"
                self._send(number, f"{key} {ended}")
                return
            text = (self._texts.get(script) or self._texts.get(command) or b"").decode("utf-8", "replace")
            names = dict(_PAIR.findall(variables))
            limit = int(wall) / 100 if _COUNT.fullmatch(wall) else None
            spool.start(SimAttempt(key, predict_outcome(key, text, names), _cpus(names), level, now, limit, self._gpus))
        self._send_state(number, key)
        spool.settle(now)  # report instant jobs right away

    def _poll(self, number: str, args: Sequence[str]) -> None:
        for key in args:
            if _KEY.fullmatch(key):
                self._send_state(number, key)

    def _list(self, number: str, args: Sequence[str]) -> None:
        for key in self._machine.spool.attempts:
            self._send(number, f"{key} unknown")

    def _end(self, number: str, args: Sequence[str]) -> None:
        for key in args[1:]:
            self._machine.spool.cancel(key, self._clock())

    def _freeze(self, number: str, args: Sequence[str]) -> None:
        for key in args:
            self._machine.spool.freeze(key, True, self._clock())

    def _thaw(self, number: str, args: Sequence[str]) -> None:
        for key in args:
            self._machine.spool.freeze(key, False, self._clock())

    def _forget(self, number: str, args: Sequence[str]) -> None:
        for key in args:
            self._machine.spool.forget(key)

    def _read(self, number: str, args: Sequence[str]) -> None:
        if len(args) != 3 or not all(_COUNT.fullmatch(word) for word in args[1:]):
            return
        attempt = self._machine.spool.attempts.get(args[0])
        offset = int(args[1])
        limit = max(0, int(args[2]))
        output = attempt.outcome.output if attempt is not None and attempt.state == "ended" else b""
        piece = (output[offset:] if offset >= 0 else output[max(0, len(output) + offset) :])[:limit]
        self._send(number, "data")
        encoded = base64.b64encode(piece).decode("ascii")
        self._out += [f"{encoded[at : at + 76]}\n" for at in range(0, len(encoded), 76)]

    def _send_state(self, number: str, key: str) -> None:
        attempt = self._machine.spool.attempts.get(key)
        self._send(number, f"{key} {'unknown' if attempt is None else _state(attempt, self._clock())}")


_VERBS: dict[str, Callable[[SimRunner, str, Sequence[str]], None]] = {
    "hello": SimRunner._hello,
    "beat": SimRunner._beat,
    "reserve": SimRunner._beat,  # there are no other users to compete with
    "text": SimRunner._text,
    "drop": SimRunner._drop,
    "start": SimRunner._start,
    "poll": SimRunner._poll,
    "list": SimRunner._list,
    "end": SimRunner._end,
    "freeze": SimRunner._freeze,
    "thaw": SimRunner._thaw,
    "forget": SimRunner._forget,
    "keep": SimRunner._forget,  # simulated jobs leave no files
    "files": SimRunner._poll,
    "read": SimRunner._read,
}


def _cpus(names: dict[str, str]) -> float:
    try:
        return min(1024.0, max(0.0, float(names.get("GRIDTUI_CPUS", "1"))))
    except ValueError:
        return 1.0


def _state(attempt: SimAttempt, now: float) -> str:
    if attempt.state == "lost":
        return "lost the node rebooted"
    took = max(0.0, (attempt.ended if attempt.state == "ended" else now) - attempt.began)
    if attempt.state != "ended":
        return f"{attempt.state} took={took * 100:.0f} level={attempt.level}"
    status = attempt.outcome.exit if attempt.cause == "exit" else 143
    reason = "time limit exceeded" if attempt.cause == "wall" else ""
    return (
        f"ended exit={status} cause={attempt.cause} level={attempt.level} took={took * 100:.0f} cpu={took * attempt.cpus * 0.95:.2f}"
        f" memory=- wrote={len(attempt.outcome.output)} why={reason}"
    )
