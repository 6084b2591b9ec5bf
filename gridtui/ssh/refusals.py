"""Recognise server messages that explain an aborted login or an account that cannot run commands.

Depending on sshd's version and UsePAM, the same message arrives as a banner, as session output or on ssh's standard error. It is sanitised
here. This module does not import asyncssh, so the users of the system's ssh can share it.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass

from ..errors import Evidence, LoginError, LoginTimeout, ShellError
from ..model import clean

LOG_HINT = "sshd logs the reason: `journalctl -t sshd -t sshd-session` on the node (DenyUsers, a locked or expired account, a missing shell)"
"""The hint for a login that sshd refuses without a reason."""
SERVICE_HINT = "the service lacks your SSH agent; fix: repeat its --install at a terminal, as `gridtui doctor` shows"
KEY_PLACE = "authorized_keys on the node"
"""The place in a hint after which a command for copying the key can be inserted."""

REFUSED = 254
"""Exit status when sshd itself ends a session: /etc/nologin without PAM, or a denial by a PAM session module."""

MAX_SHOWN = 200
"""Maximum characters of server text in a message."""
_READ = 1 << 14


def suggest_provisioning(selection: str) -> str:
    return f"fix: run `gridtui provision {shlex.quote(selection)}` to add your key to the job login"


@dataclass(frozen=True, slots=True)
class ServerRefusal:
    """Why a server denies access to an account."""

    text: str
    """One sanitised line."""
    hint: str = ""
    final: bool = False
    """Whether retrying is useless until an administrator acts on the node."""
    certain: bool = True
    """False if the text is merely the server's last message before the refusal."""


_RENEW = "set a new password: log in with `ssh` at a terminal, or run `passwd USER` on the node as root"
_KNOWN = (
    # sshd's session.c and Linux-PAM's pam_unix, in the versions since 2010
    (r"your password has expired(?!.*grace)", _RENEW, True),
    (r"(?:required to change your password|password change required)", _RENEW, True),
    (r"(?:your )?account (?:has|is) expired", "see `chage -l USER` on the node; `chage -E -1 -I -1 USER` removes the limits", True),
    # nologin(8) of util-linux, shadow and FreeBSD
    (r"account is (?:currently )?not available", "give the account a login shell: `usermod -s /bin/sh USER` on the node", True),
    (r"allows sftp connections only", "its sshd_config has ForceCommand internal-sftp: use another account", True),
    (r"too many logins for", "see maxlogins in /etc/security/limits.conf on the node", False),
    (r"account is locked|account (?:has been |is )?(?:temporarily )?locked due to", "see `faillock --user USER` on the node", True),
    # systemd-user-sessions, pam_slurm, pam_slurm_adopt
    (r"unprivileged users are not permitted to log in", "", False),
    (r"access denied.*no active jobs", "the node accepts logins only from users with a running Slurm job", False),
    # ssh(1) and sshd where MaxSessions is 0
    (r"session open refused by peer|open failed: (?:connect failed|administratively prohibited)", "see MaxSessions on the node", False),
)  # fmt: skip
_REASONS = [(re.compile(pattern, re.I), hint, final) for pattern, hint, final in _KNOWN]

_NOTICE = re.compile(
    r"authori[sz]ed|prohibited|prosecut|monitored|recorded|logged|consent|welcome|last login|password will expire|grace login",
    re.I,
)
"""General banner text that is not about this login."""
_WARNING = re.compile(r"could not chdir to home directory|warning: setlocale|^warning: permanently added", re.I)
"""Warnings that do not prevent a command from running."""
_PREFIX = re.compile(r"^(?:warning: |mux_client_\w+: |channel \d+: )", re.I)
_NO_SH = re.compile(r"/bin/sh\b.*(?:not found|no such file|cannot execute|permission denied)|\bfork: ", re.I)
_SYNTAX_ERROR = re.compile(r"syntax error|parse error|argument list too long|^fish: ", re.I)
"""fish and zsh parse the whole command before they run its first line."""


def find(output: str | bytes) -> ServerRefusal | None:
    """Search server output for a known refusal message."""
    lines = split(output)
    for pattern, hint, final in _REASONS:
        for line in lines:
            if pattern.search(line):
                return ServerRefusal(_sentence(line), hint, final)
    return None


def explain_login(output: str | bytes, verdict: str = "") -> ServerRefusal | None:
    """Explain a disconnect during login; None if there are only general notices. `verdict` is the text sent after a key was offered."""
    known = find(verdict) or find(output)
    if known:
        return known
    lines = split(verdict)
    if lines:
        return ServerRefusal(_sentence(" ".join(lines)))
    lines = [line for line in split(output) if not _NOTICE.search(line) and not _WARNING.search(line)]
    text = " ".join(lines)  # keep the end, because the banner comes first
    return (
        ServerRefusal(
            _sentence(text if len(text) <= MAX_SHOWN else f"…{text[1 - MAX_SHOWN :]}"), LOG_HINT, certain=False
        )
        if lines
        else None
    )


def explain_session(stdout: str | bytes, stderr: str | bytes, status: int | None = None) -> ServerRefusal:
    """Explain why a session ended without running its command."""
    known = find(stderr) or find(stdout)
    if known:
        return known
    lines = [line for line in (*split(stdout), *split(stderr)) if not _WARNING.search(line)]
    if not lines:
        return ServerRefusal(
            "the login shell runs no commands, and prints nothing",
            "see the account's shell on the node (`getent passwd USER`: /bin/false?) and forced commands (`command=`, ForceCommand)",
        )
    syntax_error = find_syntax_error(stderr)
    if syntax_error:
        return ServerRefusal(f"the login shell cannot parse the command: {_sentence(syntax_error)}")
    without = next(filter(_NO_SH.search, lines), None)
    if without:
        return ServerRefusal(f"the login shell cannot run /bin/sh: {_sentence(without)}")
    if status == REFUSED:
        return ServerRefusal(f"login refused by the server: {_sentence(' '.join(lines))}")
    return ServerRefusal(
        f"the login runs a forced command: {_sentence(lines[0])}",
        "see `command=` in authorized_keys, ForceCommand in sshd_config, and `exit` in the shell's startup files on the node",
    )


def find_syntax_error(stderr: str | bytes) -> str:
    """Return the login shell's syntax error, or ''. Such an error is in the command and is not a refusal."""
    return next(filter(_SYNTAX_ERROR.search, split(stderr)), "")


def login_error(where: str, output: str | bytes, evidence: Evidence, verdict: str = "") -> LoginError:
    """Build the error for a login that the server aborted. The arguments are those of `explain_login`."""
    refusal = explain_login(output, verdict)
    if refusal is None:
        return LoginTimeout(f"{where}: the connection ended during the login", hint=LOG_HINT, evidence=evidence)
    kind = LoginError if refusal.final else LoginTimeout
    how = "login refused by the server" if refusal.certain else "the server ended the login after this message"
    return kind(f"{where}: {how}: {refusal.text}", hint=refusal.hint, evidence=evidence)


def session_error(
    stdout: str | bytes, stderr: str | bytes, node: str, where: str = "", status: int | None = None
) -> ShellError:
    """Build the error for a session that ended without running its command."""
    refusal = explain_session(stdout, stderr, status)
    output = clean("\n".join([*split(stderr), *split(stdout)]))
    return ShellError(
        f"{where}: {refusal.text}" if where else refusal.text,
        hint=refusal.hint,
        evidence=Evidence(node, exit_status=status, stderr=output),
    )


def split(output: str | bytes) -> list[str]:
    """Return the sanitised lines that contain text. Also splits lines that `clean` has joined."""
    if isinstance(output, bytes):
        output = output.decode("utf-8", "replace")
    lines = (clean(line, 1000).strip() for line in re.split(r"[\r\n·]+", output[-_READ:]))
    return [line for line in lines if re.search(r"\w", line)]


def _sentence(line: str) -> str:
    return clean(_PREFIX.sub("", line).rstrip("."), MAX_SHOWN)
