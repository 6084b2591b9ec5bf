"""The simulated job runner, which implements the line protocol of `gridtui.jobs.runner`.

A request is a line `NUMBER VERB ARGUMENTS`. Each line of its reply begins with `@NONCE NUMBER`, where the nonce is a
random text from the request `hello`, and the last one is a dot. A request with the number 0 gets no dot. Lines with `!`
in place of a number report a change unasked. An "attempt" is one run of a job, and a "key" identifies it. The "spool"
has a machine's attempts.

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

# Input beyond these limits ends the channel.
_MAX_LINE_BYTES = 1 << 16
_MAX_TEXTS = 512
_MAX_TEXT_BYTES = 1 << 18
_MAX_TEXT_PIECES = 4096
_EXIT_INVALID = 2
_STATUS_TERMINATED = 143
"""The exit status that a shell reports after SIGTERM."""
_BASE64_WIDTH = 76

_NONCE = re.compile(r"[0-9a-f]{32}")
_KEY = re.compile(r"[0-9a-f]{8}\.[1-9][0-9]{0,8}\.(?:-|[0-9]{1,9})\.[1-9][0-9]{0,5}")
"""Matches a key such as `0a1b2c3d.12.-.1`: the queue, the job, its array element or `-`, and the attempt."""
_VARIABLE = re.compile(r"(?:^|\s)'?(GRIDTUI_[A-Z]{1,16})=([^']*?)(?='?(?:\s|$))")
"""Finds the name and the value in `GRIDTUI_CPUS=2`, which may be in single quotes."""
_COUNT = re.compile(r"-?[0-9]{1,15}")


class SimRunner:
    """The `CommandHandler` of one runner channel. Attempts are in the machine's spool and outlive the channel."""

    drops_requests = False

    def __init__(self, machine: Machine, clock: Callable[[], float] = time.time) -> None:
        self.status: int | None = None
        self.stderr = b""
        self._machine = machine
        self._clock = clock
        self._buffer = b""
        self._nonce = ""
        self._texts: dict[str, bytes] = {"0": b""}
        """Commands and scripts that the controller has sent in advance, by name."""
        # The text that is being received.
        self._text_name = ""
        self._pieces: list[bytes] = []
        self._remaining = 0
        # For the next attempt that starts.
        self._variables = ""
        self._gpus = ""
        self._out: list[str] = []
        """Replies that `feed` has not returned yet."""
        machine.spool.listeners.add(self._on_change)

    @property
    def wake_at(self) -> float | None:
        """When the next attempt ends, so that it must be reported; None if there is nothing to report."""
        if self.status is not None or not self._nonce:
            return None
        return self._machine.spool.next()

    def feed(self, data: bytes) -> bytes:
        """Take input from the controller, and return the replies to its complete lines."""
        self._buffer += data
        *lines, self._buffer = self._buffer.split(b"\n")
        if len(self._buffer) > _MAX_LINE_BYTES:
            self._exit(_EXIT_INVALID)

        # Simulate the time that has passed. Attempts may end in it, and `_on_change` then adds their reports to `_out`.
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
        """End the channel. If it has ended before, the first status stays."""
        self._machine.spool.listeners.discard(self._on_change)
        self._buffer = b""
        if self.status is None:
            self.status = status

    def _handle_line(self, line: bytes) -> None:
        """Handle one line of input: a piece of a text, a setting for the next attempt, or a request."""
        if self._remaining:  # pieces of the text that a request `text` has announced
            self._add_piece(line)
        elif line.startswith(b"x "):  # `x GRIDTUI_CPUS=2 ...` gives the environment
            self._variables = line[2:].decode("utf-8", "surrogateescape")
        elif line.startswith(b"n "):  # `n MILLICORES BYTES SLOTS [shared] [GPU...]` gives the resources
            gpu_numbers = [word.decode() for word in line.split()[4:] if word.isdigit()]
            self._gpus = "+".join(gpu_numbers)
        elif line == b"bye":
            self._exit(0)
        else:
            self._handle_request(line)

    def _handle_request(self, line: bytes) -> None:
        """Call the handler of a request's verb, and end its reply with a dot.

        Invalid requests are ignored, and so are all requests before `hello`.
        """
        words = line.decode("utf-8", "replace").split()
        if len(words) < 2 or not _COUNT.fullmatch(words[0]):
            return
        number, verb, *args = words
        handler = _VERBS.get(verb)
        if handler is None or (verb != "hello" and not self._nonce):
            return
        handler(self, number, args)
        if number != "0":
            self._send(number, ".")

    def _send(self, number: str, text: str) -> None:
        self._out.append(f"@{self._nonce} {number} {text}\n")

    def _on_change(self, attempt: SimAttempt) -> None:
        if self._nonce:
            self._send("!", f"{attempt.key} {_format_state(attempt, self._clock())}")

    # Request handlers. Each gets the number of the request, and the words after its verb.

    def _hello(self, number: str, args: Sequence[str]) -> None:
        """`hello NONCE`: report the boot id, the job directory, the sandbox levels and the free space."""
        if not args or not _NONCE.fullmatch(args[0]):
            self._exit(_EXIT_INVALID)
            return
        self._nonce = args[0]
        self._send(number, f"boot {self._machine.boot_id}")
        self._send(number, "home /home/sim/.local/state/gridtui/jobs")
        for level in ("plain", "limits ulimit", "bwrap"):
            self._send(number, f"level {level}")
        self._beat(number, args)

    def _beat(self, number: str, args: Sequence[str]) -> None:
        """`beat`: report the free bytes for jobs."""
        volume = self._machine.profile.hardware.volumes[-1]  # the one for data, if the node has one
        self._send(number, f"free {int(volume.size * (1 - volume.used))}")

    def _text(self, number: str, args: Sequence[str]) -> None:
        """`text NAME COUNT`: begin to receive a text, whose pieces are the next COUNT lines."""
        if len(args) != 2 or not _COUNT.fullmatch(args[1]) or len(self._texts) > _MAX_TEXTS:
            self._exit(_EXIT_INVALID)
            return
        name, count = args
        self._text_name = name
        self._remaining = max(0, int(count))
        self._pieces = []
        if not self._remaining:
            self._texts[name] = b""

    def _add_piece(self, line: bytes) -> None:
        """Take one piece of a text. It begins with `=` if a newline follows it in the text, and otherwise with `-`."""
        if line.startswith(b"="):
            self._pieces.append(line[1:] + b"\n")
            self._remaining -= 1
        elif line.startswith(b"-"):
            self._pieces.append(line[1:])
            self._remaining -= 1

        recent_bytes = sum(len(piece) for piece in self._pieces[-64:])  # not all pieces, to keep this cheap
        if recent_bytes > _MAX_TEXT_BYTES or len(self._pieces) > _MAX_TEXT_PIECES:
            self._exit(_EXIT_INVALID)
        elif not self._remaining:
            self._texts[self._text_name] = b"".join(self._pieces)

    def _drop(self, number: str, args: Sequence[str]) -> None:
        """`drop NAME...`: forget these texts."""
        for name in args:
            self._texts.pop(name, None)

    def _start(self, number: str, args: Sequence[str]) -> None:
        """`start KEY ...`: start an attempt, unless it exists, and report its state."""
        if len(args) != 11 or not _KEY.fullmatch(args[0]):
            return
        # `command`, `script` and `inputs` are names of texts, or 0. `wall` is the time limit in hundredths of a second.
        # `level` is the kind of sandbox. The simulation ignores the other words.
        key, _, command, script, inputs, wall, _, _, _, level, _ = args
        variables = dict(_VARIABLE.findall(self._variables))
        self._variables = ""
        spool = self._machine.spool
        now = self._clock()

        if key not in spool.attempts:
            if inputs != "0":
                self._refuse(number, key, level, "simulated nodes do not support inputs")
                return
            if len(spool.attempts) >= MAX_ATTEMPTS:
                self._refuse(number, key, level, "too many stored attempts")
                return
            text = self._texts.get(script) or self._texts.get(command) or b""
            outcome = predict_outcome(key, text.decode("utf-8", "replace"), variables)
            limit = int(wall) / 100 if _COUNT.fullmatch(wall) else None
            spool.start(SimAttempt(key, outcome, _parse_cpus(variables), level, began=now, wall=limit, gpus=self._gpus))
        self._send_state(number, key)
        spool.settle(now)  # ends the attempts that take no time, so that they are reported right away

    def _refuse(self, number: str, key: str, level: str, reason: str) -> None:
        """Report that an attempt has ended without starting."""
        self._send(number, f"{key} ended exit=- cause=refused level={level} took=0 cpu=- memory=- wrote=0 why={reason}")

    def _poll(self, number: str, args: Sequence[str]) -> None:
        """`poll KEY...`: report the state of these attempts."""
        for key in args:
            if _KEY.fullmatch(key):
                self._send_state(number, key)

    def _list(self, number: str, args: Sequence[str]) -> None:
        """`list`: report the keys of all attempts, without their states."""
        for key in self._machine.spool.attempts:
            self._send(number, f"{key} unknown")

    def _end(self, number: str, args: Sequence[str]) -> None:
        """`end GRACE KEY...`: cancel these attempts. Here they end at once, without a grace period."""
        for key in args[1:]:
            self._machine.spool.cancel(key, self._clock())

    def _freeze(self, number: str, args: Sequence[str]) -> None:
        """`freeze KEY...`: suspend these attempts."""
        for key in args:
            self._machine.spool.freeze(key, frozen=True, now=self._clock())

    def _thaw(self, number: str, args: Sequence[str]) -> None:
        """`thaw KEY...`: resume these attempts."""
        for key in args:
            self._machine.spool.freeze(key, frozen=False, now=self._clock())

    def _forget(self, number: str, args: Sequence[str]) -> None:
        """`forget KEY...`: remove these attempts."""
        for key in args:
            self._machine.spool.forget(key)

    def _read(self, number: str, args: Sequence[str]) -> None:
        """`read KEY OFFSET LIMIT`: send some of the output in base64. A negative offset counts from the end.

        A simulated attempt has output only once it has ended. The lines of base64 follow a line `data`, and have no
        prefix.
        """
        if len(args) != 3 or not all(_COUNT.fullmatch(word) for word in args[1:]):
            return
        key, offset, limit = args
        attempt = self._machine.spool.attempts.get(key)
        output = b""
        if attempt is not None and attempt.state == "ended":
            output = attempt.outcome.output
        rest = output[int(offset) :]
        piece = rest[: max(0, int(limit))]

        self._send(number, "data")
        encoded = base64.b64encode(piece).decode("ascii")
        for start in range(0, len(encoded), _BASE64_WIDTH):
            self._out.append(encoded[start : start + _BASE64_WIDTH] + "\n")

    def _send_state(self, number: str, key: str) -> None:
        attempt = self._machine.spool.attempts.get(key)
        state = "unknown" if attempt is None else _format_state(attempt, self._clock())
        self._send(number, f"{key} {state}")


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


def _parse_cpus(variables: dict[str, str]) -> float:
    """Return how many CPUs an attempt with these variables uses, from 0 to 1,024. The default is 1."""
    try:
        cpus = float(variables.get("GRIDTUI_CPUS", "1"))
    except ValueError:
        return 1.0
    return min(1024.0, max(0.0, cpus))


def _format_state(attempt: SimAttempt, now: float) -> str:
    """Return an attempt's state as the protocol writes it. `took` is in hundredths of a second.

    The cause `exit` means that the command has ended by itself, and `wall` that its time limit has ended it.
    """
    if attempt.state == "lost":
        return "lost the node rebooted"
    if attempt.state != "ended":
        seconds = max(0.0, now - attempt.began)
        return f"{attempt.state} took={seconds * 100:.0f} level={attempt.level}"

    seconds = max(0.0, attempt.ended - attempt.began)
    cpu_seconds = seconds * attempt.cpus * 0.95  # as if it had kept its CPUs almost fully busy
    status = attempt.outcome.exit if attempt.cause == "exit" else _STATUS_TERMINATED
    reason = "time limit exceeded" if attempt.cause == "wall" else ""
    return (
        f"ended exit={status} cause={attempt.cause} level={attempt.level} took={seconds * 100:.0f}"
        f" cpu={cpu_seconds:.2f} memory=- wrote={len(attempt.outcome.output)} why={reason}"
    )
