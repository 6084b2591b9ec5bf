"""A password that stays in memory and is verified on one node before the others receive it.

With central accounts, one typo sent to 200 nodes would lock the account. So until a node accepts the password, only one node tries it at a
time, and after `MAX_REFUSALS` refusals no other does. Each node gets one attempt.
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

    __slots__ = ("_accepted", "_asked", "_given", "_holder", "_refused", "_secret", "_source", "_turn", "what")

    def __init__(self, source: str | Callable[[], str | None] | None = None, what: str = "the password") -> None:
        self.what = what
        self._source: Callable[[], str | None] = source if callable(source) else lambda: source
        self._secret: str | None = None
        self._asked = False
        self._accepted = False
        self._refused: list[str] = []
        self._given: set[str] = set()
        self._holder = ""
        self._turn = threading.Condition()

    def __repr__(self) -> str:
        return "<password>"

    def __reduce__(self) -> str:
        raise TypeError("cannot serialise a password")

    def offered(self) -> bool:
        """Whether a password is available. The first call may prompt."""
        with self._turn:
            self._ask()
            return self._secret is not None

    def take(self, node: str) -> str:
        """Return the password for one attempt; then call `accepted`, `refused` or `abandon`. Raises PasswordUnavailable."""
        with self._turn:
            while self._holder and not self._accepted:
                self._turn.wait()
            self._ask()
            if self._secret is None:
                raise PasswordUnavailable(f"{self.what} was not given")
            if node in self._given:
                raise PasswordUnavailable(f"{self.what} was already tried on this node")
            if not self._accepted:
                if len(self._refused) >= MAX_REFUSALS:
                    raise PasswordUnavailable(
                        f"{self.what} was refused by {' and '.join(self._refused)}, so it was not tried here"
                    )
                self._holder = node
            self._given.add(node)
            return self._secret

    def proven(self) -> str | None:
        """Return the password if any node has accepted it, else None."""
        with self._turn:
            return self._secret if self._accepted else None

    def accepted(self, node: str) -> None:
        """Record a success. The node may now receive the password again."""
        with self._turn:
            self._accepted = True
            self._given.discard(node)
            self._release(node)

    def refused(self, node: str) -> None:
        """Record a refusal."""
        with self._turn:
            self._refused.append(node)
            self._release(node)

    def abandon(self, node: str) -> None:
        """Record an attempt without a result. It may have counted as a failure, so the node gets no retry."""
        with self._turn:
            self._release(node)

    def _ask(self) -> None:
        if not self._asked:
            self._asked = True
            self._secret = self._source() or None

    def _release(self, node: str) -> None:
        if self._holder == node:
            self._holder = ""
        self._turn.notify_all()
