"""The screen that lists the login accounts of some nodes. Nodes on which an account is the same share a row.

A `Span` is a text and its role, which names a style such as "dim". A chunk is a tuple of spans.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ...errors import GridtuiError
from ...exec.scripts import SudoSession
from ...ops.accounts import Account, ListAccounts, NodeAccounts, find_differing_uids, group_accounts
from ...playbooks import PlaybookPlan
from ..actions import bindings
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.survey import SurveyPage


class AccountRow(NamedTuple):
    """An account, and the nodes on which it is the same."""

    account: Account
    nodes: Sequence[str]
    folded: str
    """The nodes in short form, such as `web[1-3]`."""
    has_other_uid: bool
    """Whether this user name has different UIDs on different nodes."""


def _format_sudo(row: AccountRow) -> Span:
    """Return the SUDO cell: blank without sudo, and `?` if that is not known."""
    if row.account.sudo == "no":
        return "", "accent"
    return row.account.sudo or "?", "accent"


def _format_key_count(row: AccountRow) -> Span:
    """Return the KEYS cell: blank without SSH keys, and `?` if they could not be read."""
    keys = row.account.keys
    if keys is None:
        return "?", "text"
    return str(len(keys) or ""), "text"


COLUMNS: Sequence[TableColumn[AccountRow]] = (
    TableColumn("USER", lambda row: (row.account.name, "dim" if row.account.can_log_in is False else "strong")),
    TableColumn("NODES", lambda row: (row.folded, "text"), min_width=12, has_names=True),
    TableColumn("SSH LOGIN", lambda row: (row.account.format_login(), "text" if row.account.can_log_in else "dim")),
    TableColumn("KEYS", _format_key_count, right=True),
    TableColumn("SUDO", _format_sudo),
    TableColumn("LAST LOGIN", lambda row: (row.account.format_last_login(), "ok" if row.account.is_online else "dim")),
    TableColumn(
        "UID", lambda row: (str(row.account.uid), "warning" if row.has_other_uid else "dim"), right=True, optional=True
    ),
    TableColumn("EXPIRES", lambda row: (row.account.expires, "text"), optional=True),
)


class UsersScreen(SurveyPage[AccountRow, NodeAccounts]):
    """The table of accounts. The base class calls `fetch` for each node, and keeps the results in `replies`."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("users")]
    INTERVAL = 86400.0  # each query is a call of sudo, which the node logs
    EMPTY = "no accounts to show"
    breadcrumb = "users"

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__(nodes, COLUMNS, key=lambda row: (row.account.name, row.nodes[0]))
        self._sudo: SudoSession | None = None
        """Shared by all queries, so that the sudo password is asked only once. None starts a new session."""

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return row.nodes if row else ()

    def on_screen_resume(self) -> None:
        self.reload(self.replies)  # a playbook may have run

    async def fetch(self, node: str) -> NodeAccounts:
        """Read the accounts of one node. Raises GridtuiError if it reports none."""
        self._sudo = self._sudo or SudoSession(self.context.ask_sudo)  # one question for all nodes
        outcomes = await self.context.fleet.operations.run(ListAccounts(), [node], sudo=self._sudo)
        report = NodeAccounts.from_outcome(outcomes[node])
        if not report.accounts:
            raise GridtuiError(report.error)
        return report

    def build_rows(self, replies: Mapping[str, NodeAccounts], problems: Mapping[str, str]) -> list[AccountRow]:
        """Return a row for each account and each group of nodes on which it is the same."""
        groups = group_accounts(replies[node] for node in self.nodes if node in replies)
        names_with_several_uids = find_differing_uids(account for account, _ in groups)
        fold = self.context.fleet.fold
        return [
            AccountRow(account, nodes, folded=fold(nodes), has_other_uid=account.name in names_with_several_uids)
            for account, nodes in groups
        ]

    def list_notes(self) -> Mapping[str, str]:
        return {node: report.note for node, report in self.replies.items() if report.note}

    def search_text(self, row: AccountRow) -> str:
        """Return the text in which the filter searches: the row's cells, nodes, groups and keys."""
        keys = (f"{key.fingerprint} {key.comment}" for key in row.account.keys or ())
        return " ".join((super().search_text(row), *row.nodes, *row.account.groups, *keys))

    def summary(self) -> list[StyledText]:
        """Return the top line: the numbers of accounts, of nodes that have replied, and of accounts with sudo."""
        names = {row.account.name for row in self.rows}
        admins = {row.account.name for row in self.rows if row.account.sudo in ("yes", "nopasswd")}
        account_count: StyledText = ((text.plural(len(names), "account"), "strong"),)
        node_count = self.coverage()  # such as "on 9 of 12 nodes"
        chunks = [account_count, node_count]
        if admins:
            chunks.append(((f"{len(admins)} with sudo", "accent"),))
        return chunks

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: why the selected account cannot log in, its keys and its groups."""
        row = self.table.selected
        if row is None:
            return []
        account = row.account
        spans = []
        if not account.can_log_in:
            spans.append((account.format_login(), "warning"))
        for key in account.keys or ():
            description = f"{key.comment} {key.type} {key.fingerprint}".lstrip()
            spans.append((description, "text"))
        spans.append(("groups: " + ", ".join(account.groups), "dim"))
        return [((text.plain(content), role),) for content, role in spans if content]

    def action_refresh_list(self) -> None:
        self._sudo = None
        super().action_refresh_list()

    def action_apply_users(self) -> None:
        """Open the playbook `users` for these nodes. Its screen starts with a dry run."""
        context = self.context
        try:
            playbook = context.fleet.queries.playbooks().find("users")
            plan = PlaybookPlan((playbook,))
        except GridtuiError as error:
            context.app.warn(error)
        else:
            context.navigator.open_playbook(plan, self.nodes, dry=True)
            # The playbook may change the accounts. So `reload` marks the nodes to be queried again, in a new session
            # of sudo.
            self._sudo = None
            self.reload(self.nodes)
