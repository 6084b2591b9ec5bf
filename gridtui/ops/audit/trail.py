"""Record changes in the audit log, and have them witnessed. This is `Fleet.audit`.

A log's head is the number and the hash of its latest entry. A witness is a node that stores the head after a change,
so that a later rewrite of the log can be detected.

By default, entries are signed with the SSH key that logs in to the nodes. Logins through the *pool*, gridtui's own
connections, show which key that is. Some changes, such as a push, log in only through *masters* instead, which are
connections of the program ssh. Those do not show the key, so one witness may get an additional login through the pool.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..._base.compat import renamed_keywords
from ..._base.lazy import import_in_steps
from ...errors import GridtuiError, StateError
from ...model import Node
from . import log, witnesses
from .entries import STARTED, UNSIGNED, AuditRecord, LogHead, group_by_status
from .signer import DISABLED, SshSigner

if TYPE_CHECKING:
    from ...nodes.access import NodeAccess
    from ...ssh import Connection
    from ...ssh.masters import ControlMasters, MasterConnection
    from .verification import AuditReport, LogReport

_NOT_REACHED = ("unreachable", "skipped", "cancelled", "timeout", "locked-out", "lost", "unknown")
"""A node with one of these statuses is not asked to be a witness."""
_MAX_IDENTITIES = 3
"""How many of the inventory's key files are tried for signing."""


@renamed_keywords(fleet="access")
class AuditTrail:
    """This user's audit log. A log that cannot be written is reported, but stops no change: it may be the repair."""

    for_agent = False
    """Mark entries as an AI agent's, and refuse a change that cannot be recorded."""

    def __init__(
        self,
        access: NodeAccess,
        list_login_keys: Callable[[], Mapping[str, bool]] = dict,
        *,
        on_warning: Callable[[str], None] | None = None,
    ) -> None:
        """`list_login_keys` returns the public keys that have logged in, and whether the agent may sign with each.

        Its default, `dict`, returns no keys. Without `on_warning`, a warning raises an alarm that names no node.
        """
        self._on_warning = on_warning or (lambda text: access.alarm(None, text))
        self._access = access
        self._list_login_keys = list_login_keys
        # A node's `identity` is the path of its key file. Leave out the paths that the inventory has encrypted.
        identities = [node.identity for node in access.nodes.values() if "identity" not in node.encrypted]
        key_files = [identity for identity in dict.fromkeys(identities) if identity]
        self._signer = SshSigner(access.settings.audit.key, key_files[:_MAX_IDENTITIES])
        self._warning = ""
        """The latest warning. It is not repeated."""
        self.written: set[int] = set()
        """The numbers of the last entry of each of this process's writes."""

    @contextlib.asynccontextmanager
    async def record(
        self,
        kind: str,
        what: str,
        nodes: Sequence[Node],
        *,
        witness: bool = True,
        _masters: ControlMasters | None = None,
    ) -> AsyncIterator[dict[str, object]]:
        """Record a change before and after the block, which puts each node's status in the yielded mapping.

        The first entry remains if this process is killed. It is not signed, because the second one's signature covers
        it. `kind` is the type of change, such as `reboot`, and `what` describes it. With `witness`, some of the nodes
        store the new head. `_masters` are the logins of the change, if it does not use the pool. Without `nodes`,
        nothing is recorded.
        """
        statuses: dict[str, object] = dict.fromkeys((node.name for node in nodes), "unknown")
        if not nodes:
            yield statuses
            return

        if self.for_agent:
            what = f"[agent] {what}"
        start = await self._append([AuditRecord(kind, what, {STARTED: list(statuses)})], signed=False)
        if self.for_agent and start is None:
            raise StateError("cannot write the audit log", hint="nothing was changed; the server's log has the reason")

        def build_result_entry() -> AuditRecord:
            start_number = start.number if start else 0
            return AuditRecord(kind, what, group_by_status(statuses), start=start_number)

        # If a witness will need a login through the pool, import the modules for it while the change runs.
        will_log_in = _masters and self._access.settings.audit.witness and self._signer.needs_login()
        loading = asyncio.create_task(_load_pool()) if will_log_in else None
        try:
            yield statuses
        except BaseException:
            await self._append([build_result_entry()])
            raise
        finally:
            if loading:
                loading.cancel()  # the login itself imports whatever is still missing

        possible_witnesses = []
        if witness:
            possible_witnesses = [node for node in nodes if statuses[node.name] not in _NOT_REACHED]
        await self.add([build_result_entry()], possible_witnesses, _masters)

    async def add(
        self, records: Sequence[AuditRecord], nodes: Sequence[Node] = (), _masters: ControlMasters | None = None
    ) -> bool:
        """Record changes that have happened, with some of `nodes` as witnesses. Return whether they were stored."""
        async with contextlib.AsyncExitStack() as stack:
            try:
                # Connect before the entry is written, because this login may be the first to show the signing key.
                connections = await self._connect_witnesses(nodes, stack, _masters)
            finally:
                head = await self._append(records)
            if head:
                await asyncio.gather(*(witnesses.store_heads(connection, [head]) for connection in connections))
        return head is not None

    def add_shell(self, name: str, what: str) -> None:
        """Record that an interactive session is about to open on the node `name`. Blocks, and ignores failures."""
        self._signer.login_keys |= self._list_login_keys()
        with contextlib.suppress(GridtuiError):
            head = log.append([AuditRecord("shell", what, {"opened": [name]})], self._signer.sign)
            self.written.add(head.number)

    async def verify(self, nodes: Sequence[Node]) -> AuditReport:
        """Check the chains and signatures of all logs, and compare them with the heads on `nodes`.

        Unless in read-only mode, each node then stores the heads of the intact logs. Raises StateError or
        SettingsError.
        """
        from .verification import verify_logs

        settings = self._access.settings
        async with self._access.hold_connections() as pool:
            store = settings.audit.witness and not settings.guard.read_only
            return await verify_logs(settings.audit, self._signer, pool, nodes, store)

    def import_log(self, data: bytes) -> LogReport:
        """Verify another user's log and store a copy. Blocks. Raises UsageError, StateError or SettingsError."""
        from .verification import import_log

        return import_log(data, self._access.settings.audit, self._signer)

    def export_log(self) -> bytes:
        """Sign this user's log up to its end if necessary, and return it. Blocks. Raises StateError."""
        lines = list(log.read_lines(log.own_path()))
        ends_unsigned = lines and lines[-1].endswith(f"\t{UNSIGNED}\n".encode())
        if ends_unsigned and self._signer.sign(b"test"):  # only if a key can sign now
            # The signature of one more entry covers all earlier ones.
            log.append([AuditRecord("export", "sign the earlier entries")], self._signer.sign)
            lines = list(log.read_lines(log.own_path()))
        return b"".join(lines)

    async def _append(self, records: Sequence[AuditRecord], signed: bool = True) -> LogHead | None:
        """Append to the log, and return its new head. If that fails, warn the user, and return None."""
        head = None
        warning = ""
        self._signer.login_keys |= self._list_login_keys()
        sign = self._signer.sign if signed else None
        try:
            # Shielded, so that a cancelled run still gets its entry.
            head = await asyncio.shield(asyncio.to_thread(log.append, records, sign))
            self.written.add(head.number)
            has_configured_key = self._signer.key not in ("", DISABLED)
            if signed and head.signature == UNSIGNED and has_configured_key:
                warning = f"cannot sign the audit log with {self._signer.key}; fix: ssh-add, or correct audit.key"
        except GridtuiError as error:
            warning = f"change missing from the audit log: {error}"

        if warning and warning != self._warning:
            self._warning = warning
            self._on_warning(warning)
        return head

    async def _connect_witnesses(
        self, nodes: Sequence[Node], stack: contextlib.AsyncExitStack, masters: ControlMasters | None
    ) -> list[Connection | MasterConnection | None]:
        """Choose witnesses among `nodes`, and return a connection to each, or None if it cannot be reached.

        The change's own logins, `masters`, are used again where possible. The others stay open until `stack` closes.
        """

        async def connect(node: Node, may_reuse: bool) -> Connection | MasterConnection | None:
            if may_reuse and masters:
                master = masters.find(node)
                if master:
                    return master
            pool = await stack.enter_async_context(self._access.hold_connections())
            return await witnesses.connect(pool, node)

        nodes = [node for node in nodes if node.name in self._access.nodes]  # the inventory may have been reloaded
        chosen = witnesses.choose_witnesses(nodes) if self._access.settings.audit.witness else []
        # Masters do not show the signing key. If that is still unknown, log in to the first witness through the pool.
        needs_pool_login = masters and self._signer.needs_login()
        attempts = []
        for node in chosen:
            must_use_pool = needs_pool_login and node is chosen[0]
            attempts.append(connect(node, may_reuse=not must_use_pool))
        return await asyncio.gather(*attempts)


async def _load_pool() -> None:
    """Import the modules that a login through the pool needs, while the change waits for its own logins."""
    await asyncio.sleep(0.05)  # let those logins start first
    await import_in_steps("asyncssh", "gridtui.ssh.pool")
