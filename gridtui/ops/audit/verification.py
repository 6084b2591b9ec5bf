"""Verify audit logs.

Each entry repeats the hash of the one before, and this chain reveals an edited entry. The signatures reveal a forged
log. The witnesses reveal a log that its own user has rewritten: they are nodes that have stored heads, and a head is
the number and the hash of an entry that was once the latest.
"""

from __future__ import annotations

import asyncio
import base64
import codecs
import contextlib
import hashlib
import io
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from asyncssh import sshsig

from ..._base.store import files
from ...errors import SettingsError, SshError, UsageError
from ...model import Node, clean
from ...settings import AuditSettings, config_folder
from ...ssh import Pool
from . import log, witnesses
from .entries import NAMESPACE, UNSIGNED, AuditRecord, LogHead, parse_entry, split_line
from .signer import SshSigner

MAX_READERS = 16
"""Witness files that are read at once."""
_SIGNATURE_HEADER_SIZE = 10
"""The bytes of the word SSHSIG and of the version, which precede the public key in a signature."""

_HeadsByLogin = dict[tuple[str, str | None], list[LogHead]]
"""The heads that nodes have stored, by the name of the node and the user of the login."""


@dataclass(frozen=True, slots=True)
class LogProblem:
    """A reason to distrust a log."""

    kind: str
    """`damaged`, `altered`, `untrusted`, `rewritten` or `truncated`."""
    entry: int
    """The first entry that may be affected."""
    text: str


@dataclass(slots=True)
class LogReport:
    """The result for one log.

    `signed` is the last entry that a signature confirms, and `witnessed` the last that a node confirms.
    """

    log: str
    user: str = ""
    signed: int = 0
    witnessed: int = 0
    witnesses: set[str] = field(default_factory=set)
    problems: list[LogProblem] = field(default_factory=list)
    hashes: list[str] = field(default_factory=list, repr=False)
    """The hash of each entry, in order."""
    last_signed: LogHead | None = field(default=None, repr=False)
    keys: set[str] = field(default_factory=set, repr=False)
    """Public keys whose signatures count for this log."""

    @property
    def entries(self) -> int:
        return len(self.hashes)


@dataclass(slots=True)
class AuditReport:
    """The result of `audit verify`, for all logs."""

    logs: list[LogReport]
    unreachable: dict[str, str] = field(default_factory=dict)
    """The error of each node that could not be asked."""
    false_witnesses: set[str] = field(default_factory=set)
    """Nodes that contradict a log with a signature that its user did not make."""


class AllowedSigners:
    """The keys that each user signs with: those in the file `audit.signers`, and this user's own."""

    def __init__(self, settings: AuditSettings, signer: SshSigner) -> None:
        self.path = Path(settings.signers).expanduser() if settings.signers else config_folder() / "allowed_signers"
        self.own = set(signer.public_keys())
        """This user's public keys, each as `TYPE BASE64`."""
        self._listed = sshsig.SSHAllowedSigners()
        try:
            text = self.path.read_text("utf-8-sig")
            lines = [line.strip() for line in text.splitlines()]
            has_entries = any(line and not line.startswith("#") for line in lines)
            if has_entries:  # asyncssh rejects a file without entries
                self._listed = sshsig.import_allowed_signers(text)
        except (OSError, ValueError) as error:
            is_default_missing = not settings.signers and isinstance(error, FileNotFoundError)
            if not is_default_missing:
                reason = error.strerror if isinstance(error, OSError) else clean(str(error), 200)
                hint = "each line is `USER@HOST KEY-TYPE KEY`; see ssh-keygen(1)"
                raise SettingsError(f"cannot read {self.path}: {reason}", hint=hint) from None

    def allows(self, head: LogHead, user: str, key: str, own: bool) -> bool:
        """Return whether `key`, which has signed `head`, is a key of `user`. `own` tells that the log is ours."""
        return (own and key in self.own) or _validate(head, user, self._listed)


def find_signing_key(head: LogHead) -> str:
    """Return `TYPE BASE64` of the key that signed the head, or "" if the signature is invalid.

    A signature contains its public key, and that begins with its type: see PROTOCOL.sshsig of OpenSSH.
    """
    with contextlib.suppress(ValueError):
        signature = base64.b64decode(head.signature, validate=True)
        public_key = _read_ssh_string(signature[_SIGNATURE_HEADER_SIZE:])
        key_type = _read_ssh_string(public_key).decode("ascii")
        key = f"{key_type} {base64.b64encode(public_key).decode()}"
        # Check the signature against a list that allows this key for every user (`*`). Whose key it is comes later.
        if key.isprintable() and _validate(head, "any", sshsig.import_allowed_signers(f"* {key}")):
            return key
    return ""


def _read_ssh_string(data: bytes) -> bytes:
    """Return the string at the start of `data`. SSH writes its length in four bytes, and then the string."""
    length = int.from_bytes(data[:4])
    return data[4 : 4 + length]


def _validate(head: LogHead, user: str, signers: sshsig.SSHAllowedSigners) -> bool:
    """Return whether the head's signature is valid, and made with a key that `signers` lists for `user`."""
    return sshsig.validate_sshsig(head.statement, base64.b64decode(head.signature), user, signers, namespace=NAMESPACE)


def check_log(name: str, lines: Iterable[bytes], signers: AllowedSigners, own: bool) -> LogReport:
    """Check a log's chain up to its first break, and the signatures up to there. `own` tells that the log is ours.

    A key that is not listed for its user is reported once, and does not break the chain.
    """
    report = LogReport(name, keys=set(signers.own) if own else set())
    is_broken = False
    checked_keys: set[tuple[str, str]] = set()
    for number, line in enumerate(lines, 1):
        body, digest, signature = split_line(line)
        report.hashes.append(digest)
        if is_broken:
            continue  # the remaining hashes are still needed, to compare them with the witnesses

        head = LogHead(name, number, digest, signature)
        key = find_signing_key(head) if signature != UNSIGNED else ""
        entry = _check_entry(report, head, body, key)
        if isinstance(entry, LogProblem):
            report.problems.append(entry)
            is_broken = True
            continue

        report.user = entry.user
        if not key:  # the entry is not signed
            continue
        report.signed = number
        report.last_signed = head
        report.keys.add(key)
        if (entry.user, key) not in checked_keys:
            checked_keys.add((entry.user, key))
            if not signers.allows(head, entry.user, key, own):
                report.problems.append(_report_unknown_key(entry, key, signers, own))
    return report


def _check_entry(report: LogReport, head: LogHead, body: bytes, key: str) -> AuditRecord | LogProblem:
    """Return the entry with the JSON `body` if it continues the log in `report`, and otherwise the problem.

    `head` has the line's number, hash and signature. `key` has made that signature, or is "" if none is valid.
    """
    number = head.number
    entry, claimed_previous_hash = parse_entry(body) or (None, "")
    if entry is None or entry.log != head.log:
        return LogProblem("damaged", number, f"line {number} is not an entry of this log")
    if entry.number != number:
        return LogProblem("altered", number, f"entry {number} is missing: entry {entry.number} is in its place")

    previous = number - 1
    previous_hash = report.hashes[previous - 1] if previous else ""  # entries count from 1; the first links to ""
    is_linked = claimed_previous_hash == previous_hash
    # If the link is broken, either entry may have been altered. Blame the previous entry, unless it is validly signed.
    is_previous_unconfirmed = report.signed < previous
    if not is_linked and is_previous_unconfirmed:
        return LogProblem("altered", previous, f"entry {previous} was altered, or the link to it")
    has_false_signature = head.signature != UNSIGNED and not key
    if not is_linked or has_false_signature:
        return LogProblem("altered", number, f"entry {number} was altered")

    if report.user not in ("", entry.user):
        return LogProblem("altered", number, f"entry {number} names another user: {entry.user}")
    return entry


def _report_unknown_key(entry: AuditRecord, key: str, signers: AllowedSigners, own: bool) -> LogProblem:
    """Return the problem of an entry that is signed with a key that `signers` does not list for its user."""
    # `key` is `TYPE BASE64`. Its fingerprint is computed as `ssh-keygen -l` shows it.
    key_data = base64.b64decode(key.split()[1])
    fingerprint = base64.b64encode(hashlib.sha256(key_data).digest()).decode().rstrip("=")
    text = (
        f"entry {entry.number} is signed with the unknown key SHA256:{fingerprint}; "
        f"if it is {entry.user}'s, add `{entry.user} {key}` to {signers.path}"
    )
    if own:
        text += ", or load it with ssh-add"
    return LogProblem("untrusted", entry.number, text)


class _Comparison:
    """Compares one log with the heads that nodes have stored."""

    def __init__(self, report: LogReport) -> None:
        self.report = report
        self._matches = {0}
        """The numbers of the entries that a node confirms. 0 stands for the start of the log."""
        self._conflicts: dict[int, set[str]] = {}
        """The nodes that have another hash than the log, by the entry's number."""
        self._unproven: set[int] = set()
        """Conflicts without a signature, which the node could have made up."""

    def add(self, node: str, head: LogHead) -> bool:
        """Compare a head that `node` has stored with the log, and remember it as a match or as a conflict. Blocks.

        Return False, and remember nothing, if it contradicts the log with a signature that is not from the log's user.
        """
        report = self.report
        if head.number <= report.entries and report.hashes[head.number - 1] == head.hash:
            self._matches.add(head.number)
            report.witnesses.add(node)
            return True
        if head.signature != UNSIGNED and find_signing_key(head) not in report.keys:
            return False
        if head.signature == UNSIGNED:
            self._unproven.add(head.number)
        self._conflicts.setdefault(head.number, set()).add(node)
        return True

    def conclude(self, lines: Iterable[bytes]) -> None:
        """Add the earliest conflict to the report, preferring a signed one. `lines` are those of the log. Blocks."""
        report = self.report
        report.witnessed = max(self._matches)
        if not self._conflicts:
            return

        proven = self._conflicts.keys() - self._unproven
        conflict = min(proven or self._conflicts)
        nodes = ", ".join(sorted(self._conflicts[conflict]))
        doubt = "" if proven else " (without a signature, so the node may be lying)"
        if conflict > report.entries:
            text = f"the log ends at entry {report.entries}, but {nodes} witnessed entry {conflict}{doubt}"
            report.problems.append(LogProblem("truncated", report.entries + 1, text))
            return

        # The rewrite begins somewhere after the last entry that a node still confirms.
        first = 1 + max(number for number in self._matches if number < conflict)
        place = f"at entry {conflict}" if first == conflict else f"within entries {first} to {conflict}"
        text = f"rewritten {place}: {nodes} witnessed another hash{doubt}"
        entry = _find_entry(lines, conflict)
        if entry:
            text += f"; entry {conflict} now reads: {entry.kind} {clean(entry.what, 200)}"
        report.problems.append(LogProblem("rewritten", first, text))


def _find_entry(lines: Iterable[bytes], wanted_number: int) -> AuditRecord | None:
    """Return the entry in the line with this number, counted from 1. Return None if that line is missing or invalid."""
    for number, line in enumerate(lines, 1):
        if number == wanted_number:
            body, _, _ = split_line(line)
            parsed = parse_entry(body)
            if not parsed:
                return None
            entry, _previous_hash = parsed
            return entry
    return None


async def verify_logs(
    settings: AuditSettings, signer: SshSigner, pool: Pool, nodes: Sequence[Node], store: bool
) -> AuditReport:
    """Check all logs, and compare them with the heads on `nodes`. This is the work of `AuditTrail.verify`.

    With `store`, each node then stores the last signed head of each intact log.
    """
    paths = {path.stem: path for path in (*log.list_logs(), log.own_path())}
    signers = await asyncio.to_thread(AllowedSigners, settings, signer)
    result = AuditReport(logs=[])

    # Ask the nodes before reading the logs, because another process may add an entry meanwhile. In the other order, a
    # node could have a newer entry than the log that we have read, and that log would look truncated.
    remote_nodes = [node for node in nodes if not node.local]
    heads_by_login = await _collect_heads(pool, remote_nodes, paths.keys(), result)
    for path in paths.values():
        report = await asyncio.to_thread(_compare_log, path, signers, heads_by_login, result)
        if report.entries or report.problems:
            result.logs.append(report)

    async def store_missing(node: Node) -> None:
        stored = set(heads_by_login[node.name, node.user])
        intact_heads = [report.last_signed for report in result.logs if not report.problems]
        missing = [head for head in intact_heads if head and head not in stored]
        if missing:
            await witnesses.store_heads(await witnesses.connect(pool, node), missing)

    if store:
        reached = [node for node in remote_nodes if (node.name, node.user) in heads_by_login]
        await asyncio.gather(*(store_missing(node) for node in reached))
    return result


async def _collect_heads(
    pool: Pool, nodes: Sequence[Node], log_names: Collection[str], result: AuditReport
) -> _HeadsByLogin:
    """Read the stored heads of these logs from each node's login, and from its login for jobs.

    A node that cannot be asked is added to `result.unreachable`.
    """
    heads_by_login: _HeadsByLogin = {}
    slots = asyncio.Semaphore(MAX_READERS)

    async def ask(login: Node) -> None:
        try:
            await pool.connect(login)  # outside the limit, which is only for reading
            async with slots:
                heads = await witnesses.read_heads(pool, login)
            heads_by_login[login.name, login.user] = [head for head in heads if head.log in log_names]
        except SshError as error:
            result.unreachable[login.name] = str(error)

    logins = {}
    for node in nodes:
        # `for_jobs` returns the node with the user under which jobs run. If that is the same user, it counts once.
        for login in (node, node.for_jobs()):
            logins[login.name, login.user] = login
    await asyncio.gather(*(ask(login) for login in logins.values()))
    return heads_by_login


def _compare_log(path: Path, signers: AllowedSigners, heads_by_login: _HeadsByLogin, result: AuditReport) -> LogReport:
    """Check one log, and compare it with the nodes' heads. Add nodes with a forged head to `result`. Blocks."""
    is_copy = log.is_imported(path)
    report = check_log(path.stem, log.read_lines(path), signers, own=not is_copy)
    comparison = _Comparison(report)
    for (node, _user), heads in heads_by_login.items():
        for head in heads:
            # A copy is normally older than what the nodes have seen.
            is_newer_than_copy = is_copy and head.number > report.entries
            if head.log != report.log or is_newer_than_copy:
                continue
            is_genuine = comparison.add(node, head)
            if not is_genuine:
                result.false_witnesses.add(node)
    comparison.conclude(log.read_lines(path))
    return report


def import_log(data: bytes, settings: AuditSettings, signer: SshSigner) -> LogReport:
    """Verify another user's log, and store a copy of it. This is the work of `AuditTrail.import_log`.

    The copy is stored only if the report has no problems, and only up to the last signature.
    """
    # Undo what mail and editors do: a byte order mark, CRLF and empty lines.
    data = data.removeprefix(codecs.BOM_UTF8)
    lines = [line.rstrip(b"\r\n") + b"\n" for line in io.BytesIO(data) if line.strip()]
    first_entry = _find_entry(lines, wanted_number=1)
    if first_entry is None:
        raise UsageError("not an audit log", hint="its user creates one with `gridtui audit export > FILE`")

    name = first_entry.log
    known_paths = [*log.list_logs(), log.own_path()]
    if any(path.stem == name and not log.is_imported(path) for path in known_paths):
        raise UsageError("cannot import your own log")

    report = check_log(name, lines, AllowedSigners(settings, signer), own=False)
    if not report.signed and not report.problems:
        text = "no entry is signed; its user must export it with an SSH key"
        report.problems.append(LogProblem("untrusted", entry=1, text=text))

    # The log must agree with the copy from an earlier import.
    path = log.imported_path(name)
    stored = list(log.read_lines(path))
    for number, (stored_line, new_hash) in enumerate(zip(stored, report.hashes, strict=False), 1):
        _, stored_hash, _ = split_line(stored_line)
        if stored_hash != new_hash:
            report.problems.append(LogProblem("rewritten", number, f"entry {number} differs from the copy in {path}"))
            break

    has_new_signed_entries = report.signed > len(stored)
    if not report.problems and has_new_signed_entries:
        files.ensure_state_dir()
        with files.translate_errors(path, "be written"):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.write(path, b"".join(lines[: report.signed]))
    return report
