"""What the methods of `gridtui.connect` return and report. All operations use the same three types."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Self

from ..errors import Cause, ResultsError
from ..exec.lines import sanitise_output
from ..inventory import fold

_MAX_REPR_BYTES = 60
"""How much of the output the repr of a result shows."""
_MAX_REASONS = 5
"""How many different failures the message of a ResultsError lists."""


@dataclass(frozen=True, slots=True, repr=False)
class Result:
    """How an operation ended on one node, or how one job ended."""

    node: str
    status: str
    """As in the command's JSON: `ok`, `changed`, `failed`, `timeout`, `unreachable`, …"""
    ok: bool
    error: str = ""
    """One line that explains a failure."""
    exit: int | None = None
    stdout: bytes = b""
    """Raw and untrusted, like `stderr`."""
    stderr: bytes = b""
    seconds: float = 0.0
    details: Any = field(default=None, compare=False)
    """The operation's own record, such as the metrics of a check or the files of a push."""
    cause: Cause | None = field(default=None, kw_only=True, compare=False)
    """Why it is not ok, for programs. `error` is for people, and may be reworded."""

    @property
    def text(self) -> str:
        """Standard output without its final newline and without control characters, so that it is safe to print."""
        return sanitise_output(self.stdout.removesuffix(b"\n"))

    def __str__(self) -> str:
        return f"{self.status}: {self.error}" if self.error else self.status

    def __repr__(self) -> str:
        if len(self.stdout) <= _MAX_REPR_BYTES:
            text = self.text
        else:
            text = sanitise_output(self.stdout[:_MAX_REPR_BYTES]) + "…"
        if text:
            return f"<Result {self.node} {self} {text!r}>"
        return f"<Result {self.node} {self}>"


class Results(Mapping[str, Result]):
    """The results of one operation by node name, in inventory order, or by job id."""

    def __init__(self, results: Mapping[str, Result]) -> None:
        self._results = dict(results)

    def __getitem__(self, name: str) -> Result:
        return self._results[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._results)

    def __len__(self) -> int:
        return len(self._results)

    @property
    def ok(self) -> bool:
        """Whether all succeeded."""
        return all(result.ok for result in self.values())

    @property
    def failed(self) -> Results:
        """Those that did not succeed, for any reason."""
        return Results({name: result for name, result in self.items() if not result.ok})

    def grouped(self) -> dict[str, Result]:
        """Return one result for all nodes with the same status, error and output, as `{"web[1-3]": result}`.

        The largest group is first.
        """
        groups: dict[tuple[object, ...], list[str]] = {}
        for name, result in self.items():
            key = result.status, result.error, result.exit, result.stdout, result.stderr
            groups.setdefault(key, []).append(name)
        largest_first = sorted(groups.values(), key=len, reverse=True)
        return {fold(names): self[names[0]] for names in largest_first}

    def raise_for_status(self) -> Self:
        """Raise ResultsError unless all succeeded."""
        failed = self.failed
        if not failed:
            return self
        reasons = [f"{names}: {result}" for names, result in failed.grouped().items()]
        text = "; ".join(reasons[:_MAX_REASONS])
        if len(reasons) > _MAX_REASONS:
            text += f"; and {len(reasons) - _MAX_REASONS} more"
        raise ResultsError(f"{len(failed)} of {len(self)} failed: {text}", failed=list(failed))

    def __repr__(self) -> str:
        counts = Counter(result.status for result in self.values())
        summary = ", ".join(f"{count} {status}" for status, count in counts.most_common())
        return f"<Results {summary}>" if summary else "<Results none>"


@dataclass(frozen=True, slots=True)
class Progress:
    """One event of a running operation, such as a line of output. Printing it gives one line.

    `on_event` gets these, and `events` and `logs` yield them.
    """

    node: str
    """Empty if it concerns all nodes."""
    kind: Literal["stdout", "stderr", "step", "notice", "result", "event", "log"]
    text: str
    """Safe to print."""
    details: Any = field(default=None, repr=False, compare=False)
    """The `Result`, or the operation's own record of a step."""

    def __str__(self) -> str:
        return f"{self.node}: {self.text}" if self.node else self.text


OnEvent = Callable[[Progress], object]
