"""A password that stays in memory and is verified on one node before the others receive it.

With central accounts, one typo sent to 200 nodes would lock the account. So until a node accepts the password, only one
node tries it at a time, and after `MAX_REFUSALS` refusals no other does. Each node gets one attempt.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from .._base.compat import renamed_members

MAX_REFUSALS = 2
"""faillock(8) locks an account at the third failure by default."""


class PasswordUnavailable(Exception):
    """The password is missing or must not be sent to this node."""


@renamed_members(unclear="abandon")
class Password:
    """A thread-safe password. `take` blocks while another node is verifying it.

    `source` is the text, or a function that is called on first use and may return None. `what` names it in errors.
    """

    __slots__ = (
        "_condition",
        "_has_read_source",
        "_is_accepted",
        "_refused_by",
        "_secret",
        "_source",
        "_tried_on",
        "_verifying_node",
        "what",
    )

    def __init__(self, source: str | Callable[[], str | None] | None = None, what: str = "the password") -> None:
        self.what = what
        self._source: Callable[[], str | None] = source if callable(source) else lambda: source
        self._secret: str | None = None
        self._has_read_source = False
        self._is_accepted = False
        """Whether any node has accepted the password."""
        self._refused_by: list[str] = []
        self._tried_on: set[str] = set()
        """The nodes that have had their attempt, and have not accepted the password."""
        self._verifying_node = ""
        """The node that is trying the password while none has accepted it yet, or ""."""
        self._condition = threading.Condition()

    def __repr__(self) -> str:
        return "<password>"

    def __reduce__(self) -> str:
        raise TypeError("cannot serialise a password")

    def offered(self) -> bool:
        """Whether a password is available. The first call may prompt."""
        with self._condition:
            self._read_source()
            return self._secret is not None

    def take(self, node: str) -> str:
        """Return the password for one attempt on a node. Raises PasswordUnavailable.

        After the attempt, call `accepted`, `refused` or `abandon`, because other nodes may be waiting.
        """
        with self._condition:
            while self._verifying_node and not self._is_accepted:
                self._condition.wait()
            self._read_source()
            if self._secret is None:
                raise PasswordUnavailable(f"{self.what} was not given")
            if node in self._tried_on:
                raise PasswordUnavailable(f"{self.what} was already tried on this node")

            if not self._is_accepted:
                if len(self._refused_by) >= MAX_REFUSALS:
                    nodes = " and ".join(self._refused_by)
                    raise PasswordUnavailable(f"{self.what} was refused by {nodes}, so it was not tried here")
                self._verifying_node = node
            self._tried_on.add(node)
            return self._secret

    def proven(self) -> str | None:
        """Return the password if any node has accepted it, else None."""
        with self._condition:
            return self._secret if self._is_accepted else None

    def accepted(self, node: str) -> None:
        """Record a success. The node may now receive the password again."""
        with self._condition:
            self._is_accepted = True
            self._tried_on.discard(node)
            self._end_attempt(node)

    def refused(self, node: str) -> None:
        """Record a refusal."""
        with self._condition:
            self._refused_by.append(node)
            self._end_attempt(node)

    def abandon(self, node: str) -> None:
        """Record an attempt without a result. It may have counted as a failure, so the node gets no retry."""
        with self._condition:
            self._end_attempt(node)

    def _read_source(self) -> None:
        """Get the password from its source, the first time only. An empty one counts as none."""
        if not self._has_read_source:
            self._has_read_source = True
            self._secret = self._source() or None

    def _end_attempt(self, node: str) -> None:
        """End this node's turn to verify the password, and wake those that wait in `take`. The caller has the lock."""
        if self._verifying_node == node:
            self._verifying_node = ""
        self._condition.notify_all()
