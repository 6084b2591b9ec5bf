"""Verify logs. The chain reveals an edited entry, the signatures a forged log, and the witnesses a log that its own user rewrote."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import io
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from asyncssh import sshsig

from ..._base.store import files
from ...errors import SettingsError, SshError, UsageError
from ...model import Node, clean
from ...settings import AuditSettings, config_folder
from ...ssh import Pool
from . import log, witnesses
from .entries import NAMESPACE, UNSIGNED, LogHead, parse_entry, split_line
from .signer import SshSigner

MAX_READERS = 16
"""Witness files that are read at once."""


@dataclass(frozen=True, slots=True)
class LogProblem:
    kind: str
    """`damaged`, `altered`, `untrusted`, `rewritten` or `truncated`."""
    entry: int
    """The first entry that may be affected."""
    text: str


@dataclass(slots=True)
class LogReport:
    """The result for one log. `signed` and `witnessed` are the last entries that a signature and a node confirm."""

    log: str
    user: str = ""
    signed: int = 0
    witnessed: int = 0
    witnesses: set[str] = field(default_factory=set)
    problems: list[LogProblem] = field(default_factory=list)
    hashes: list[str] = field(default_factory=list, repr=False)
    last_signed: LogHead | None = field(default=None, repr=False)
    keys: set[str] = field(default_factory=set, repr=False)
    """Public keys whose signatures count for this log."""

    @property
    def entries(self) -> int:
        return len(self.hashes)


@dataclass(slots=True)
class AuditReport:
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
        self._listed = sshsig.SSHAllowedSigners()
        try:
            text = self.path.read_text("utf-8-sig")
            if any(line.strip()[:1] not in ("", "#") for line in text.splitlines()):
                self._listed = sshsig.import_allowed_signers(text)
        except (OSError, ValueError) as error:
            if settings.signers or not isinstance(error, FileNotFoundError):
                reason = error.strerror if isinstance(error, OSError) else clean(str(error), 200)
                hint = "each line is `USER@HOST KEY-TYPE KEY`; see ssh-keygen(1)"
                raise SettingsError(f"cannot read {self.path}: {reason}", hint=hint) from None

    def allows(self, head: LogHead, user: str, key: str, own: bool) -> bool:
        return (own and key in self.own) or _validate(head, user, self._listed)


def find_signing_key(head: LogHead) -> str:
    """Return `TYPE BASE64` of the key that signed the head, or "" if the signature is invalid (PROTOCOL.sshsig of OpenSSH)."""
    with contextlib.suppress(ValueError):
        blob = base64.b64decode(head.signature, validate=True)
        public = blob[14 : 14 + int.from_bytes(blob[10:14])]
        key = f"{public[4 : 4 + int.from_bytes(public[:4])].decode('ascii')} {base64.b64encode(public).decode()}"
        if key.isprintable() and _validate(head, "any", sshsig.import_allowed_signers(f"* {key}")):
            return key
    return ""


def _validate(head: LogHead, user: str, signers: sshsig.SSHAllowedSigners) -> bool:
    return sshsig.validate_sshsig(head.statement, base64.b64decode(head.signature), user, signers, namespace=NAMESPACE)


def check_log(name: str, lines: Iterable[bytes], signers: AllowedSigners, own: bool) -> LogReport:
    """Check a log's chain up to its first break, and the signatures up to there."""
    report = LogReport(name, keys=set(signers.own if own else ()))
    broken = False
    allowed: dict[tuple[str, str], bool] = {}
    for number, line in enumerate(lines, 1):
        body, digest, signature = split_line(line)
        previous = report.hashes[-1] if report.hashes else ""
        report.hashes.append(digest)
        if broken:
            continue
        head = LogHead(name, number, digest, signature)
        parsed = parse_entry(body)
        problem = None
        key = find_signing_key(head) if signature != UNSIGNED else ""
        if parsed is None or parsed[0].log != name:
            problem = LogProblem("damaged", number, f"line {number} is not an entry of this log")
        elif parsed[0].number != number:
            text = f"entry {number} is missing: entry {parsed[0].number} is in its place"
            problem = LogProblem("altered", number, text)
        elif parsed[1] != previous and report.signed < number - 1:
            problem = LogProblem("altered", number - 1, f"entry {number - 1} was altered, or the link to it")
        elif parsed[1] != previous or (signature != UNSIGNED and not key):
            problem = LogProblem("altered", number, f"entry {number} was altered")
        elif report.user not in ("", parsed[0].user):
            problem = LogProblem("altered", number, f"entry {number} names another user: {parsed[0].user}")
        else:
            report.user = user = parsed[0].user
            if key and (user, key) not in allowed:
                allowed[user, key] = signers.allows(head, user, key, own)
                report.keys.add(key)
                if not allowed[user, key]:
                    text = _describe_key(user, key, number, signers)
                    if own:
                        text += ", or load it with ssh-add"
                    report.problems.append(LogProblem("untrusted", number, text))
            if key:
                report.signed = number
                report.last_signed = head
        if problem:
            report.problems.append(problem)
            broken = True
    return report


def _describe_key(user: str, key: str, number: int, signers: AllowedSigners) -> str:
    digest = base64.b64encode(hashlib.sha256(base64.b64decode(key.split()[1])).digest()).decode().rstrip("=")
    return f"entry {number} is signed with the unknown key SHA256:{digest}; if it is {user}'s, add `{user} {key}` to {signers.path}"


class _Comparison:
    """Compares one log with the heads that nodes have stored."""

    def __init__(self, report: LogReport) -> None:
        self.report = report
        self._matches = {0}
        self._conflicts: dict[int, set[str]] = {}
        self._unproven: set[int] = set()
        """Conflicts without a signature, which the node could have made up."""

    def add(self, node: str, head: LogHead) -> bool:
        """Return False if the head is forged. Blocks."""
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
        """Add the earliest conflict to the report. Blocks."""
        report = self.report
        report.witnessed = max(self._matches)
        if not self._conflicts:
            return
        last = min(self._conflicts.keys() - self._unproven or self._conflicts)
        nodes = ", ".join(sorted(self._conflicts[last]))
        doubt = " (without a signature, so the node may be lying)" if last in self._unproven else ""
        if last > report.entries:
            text = f"the log ends at entry {report.entries}, but {nodes} witnessed entry {last}{doubt}"
            report.problems.append(LogProblem("truncated", report.entries + 1, text))
            return
        first = 1 + max(number for number in self._matches if number < last)
        now = next((parse_entry(split_line(line)[0]) for number, line in enumerate(lines, 1) if number == last), None)
        text = f"rewritten at entry {last}" if first == last else f"rewritten within entries {first} to {last}"
        text += f": {nodes} witnessed another hash{doubt}"
        text += f"; entry {last} now reads: {now[0].kind} {clean(now[0].what, 200)}" if now else ""
        report.problems.append(LogProblem("rewritten", first, text))


async def verify_logs(
    settings: AuditSettings, signer: SshSigner, pool: Pool, nodes: Sequence[Node], store: bool
) -> AuditReport:
    """Implement `AuditTrail.verify`."""
    paths = {path.stem: path for path in (*log.list_logs(), log.own_path())}
    signers = await asyncio.to_thread(AllowedSigners, settings, signer)
    heads_by_login: dict[tuple[str, str | None], list[LogHead]] = {}
    result = AuditReport([])
    slots = asyncio.Semaphore(MAX_READERS)

    async def ask(login: Node) -> None:
        try:
            await pool.connect(login)
            async with slots:
                heads = await witnesses.read_heads(pool, login)
            heads_by_login[login.name, login.user] = [head for head in heads if head.log in paths]
        except SshError as error:
            result.unreachable[login.name] = str(error)

    def compare(path: Path) -> LogReport:
        comparison = _Comparison(check_log(path.stem, log.read_lines(path), signers, not log.is_imported(path)))
        for (node, _), heads in heads_by_login.items():
            # A copy is normally older than what the nodes have seen.
            limit = comparison.report.entries if log.is_imported(path) else float("inf")
            agrees = [comparison.add(node, head) for head in heads if head.log == path.stem and head.number <= limit]
            if not all(agrees):
                result.false_witnesses.add(node)
        comparison.conclude(log.read_lines(path))
        return comparison.report

    # The nodes first: another process may append meanwhile, and a log may be ahead of its witnesses but never behind.
    remote = [node for node in nodes if not node.local]
    logins = {(login.name, login.user): login for node in remote for login in (node, node.for_jobs())}
    await asyncio.gather(*map(ask, logins.values()))
    reports = [await asyncio.to_thread(compare, path) for path in paths.values()]
    result.logs = [report for report in reports if report.entries or report.problems]

    async def store_missing(node: Node) -> None:
        stored = set(heads_by_login[node.name, node.user])
        intact = (report.last_signed for report in result.logs if not report.problems)
        heads = [head for head in intact if head and head not in stored]
        if heads:
            await witnesses.store_heads(await witnesses.connect(pool, node), heads)

    if store:
        await asyncio.gather(*(store_missing(node) for node in remote if (node.name, node.user) in heads_by_login))
    return result


def import_log(data: bytes, settings: AuditSettings, signer: SshSigner) -> LogReport:
    """Implement `AuditTrail.import_log`. The copy is stored only if the report has no problems, and only up to the last signature."""
    lines = [line.rstrip(b"\r\n") + b"\n" for line in io.BytesIO(data.removeprefix(b"\xef\xbb\xbf")) if line.strip()]
    first = parse_entry(split_line(lines[0])[0]) if lines else None
    if first is None:
        raise UsageError("not an audit log", hint="its user creates one with `gridtui audit export > FILE`")
    name = first[0].log
    if any(path.stem == name and not log.is_imported(path) for path in (*log.list_logs(), log.own_path())):
        raise UsageError("cannot import your own log")
    report = check_log(name, lines, AllowedSigners(settings, signer), own=False)
    path = log.imported_path(name)
    if not report.signed and not report.problems:
        report.problems.append(
            LogProblem("untrusted", 1, "no entry is signed; its user must export it with an SSH key")
        )
    stored = list(log.read_lines(path))
    for number, (old, digest) in enumerate(zip(stored, report.hashes, strict=False), 1):
        if split_line(old)[1] != digest:
            report.problems.append(LogProblem("rewritten", number, f"entry {number} differs from the copy in {path}"))
            break
    if not report.problems and report.signed > len(stored):
        files.ensure_state_dir()
        with files.translate_errors(path, "be written"):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.write(path, b"".join(lines[: report.signed]))
    return report
