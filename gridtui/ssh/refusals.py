"""Recognise the messages in which a server says why it aborts a login, or why an account cannot run commands.

Depending on sshd's version and UsePAM, the same message arrives as a banner, as session output or on ssh's standard
error. It is untrusted, and is sanitised here. This module does not import asyncssh, so the code that runs the system's
ssh can use it too.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass

from ..errors import Evidence, LoginError, LoginTimeout, ShellError
from ..model import clean

LOG_HINT = (
    "sshd logs the reason: `journalctl -t sshd -t sshd-session` on the node "
    "(DenyUsers, a locked or expired account, a missing shell)"
)
"""The hint for a login that sshd refuses without a reason."""
SERVICE_HINT = "the service lacks your SSH agent; fix: repeat its --install at a terminal, as `gridtui doctor` shows"
"""The hint for a login that is denied to gridtui while it runs from cron or systemd."""
KEY_PLACE = "authorized_keys on the node"
"""The place in a hint after which a command for copying the key can be inserted."""

REFUSED = 254
"""Exit status when sshd itself ends a session: /etc/nologin without PAM, or a denial by a PAM session module."""

MAX_SHOWN = 200
"""Maximum characters of server text in a message."""
_MAX_READ = 1 << 14
"""How many characters at the end of the server's output are examined."""


def suggest_provisioning(selection: str) -> str:
    """Return the hint for nodes whose account for jobs does not have the user's key."""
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


class _KnownRefusal:
    """A message that servers are known to send. `hint` and `final` are as in `ServerRefusal`."""

    def __init__(self, pattern: str, *, hint: str, final: bool) -> None:
        self.pattern = re.compile(pattern, re.IGNORECASE)
        self.hint = hint
        self.final = final


_RENEW_HINT = "set a new password: log in with `ssh` at a terminal, or run `passwd USER` on the node as root"
_KNOWN_REFUSALS = (
    # sshd's session.c and Linux-PAM's pam_unix, in the versions since 2010
    _KnownRefusal(r"your password has expired(?!.*grace)", hint=_RENEW_HINT, final=True),
    _KnownRefusal(r"(?:required to change your password|password change required)", hint=_RENEW_HINT, final=True),
    _KnownRefusal(
        r"(?:your )?account (?:has|is) expired",
        hint="see `chage -l USER` on the node; `chage -E -1 -I -1 USER` removes the limits",
        final=True,
    ),
    # nologin(8) of util-linux, shadow and FreeBSD
    _KnownRefusal(
        r"account is (?:currently )?not available",
        hint="give the account a login shell: `usermod -s /bin/sh USER` on the node",
        final=True,
    ),
    _KnownRefusal(
        r"allows sftp connections only",
        hint="its sshd_config has ForceCommand internal-sftp: use another account",
        final=True,
    ),
    _KnownRefusal(r"too many logins for", hint="see maxlogins in /etc/security/limits.conf on the node", final=False),
    _KnownRefusal(
        r"account is locked|account (?:has been |is )?(?:temporarily )?locked due to",
        hint="see `faillock --user USER` on the node",
        final=True,
    ),
    # systemd-user-sessions, pam_slurm, pam_slurm_adopt
    _KnownRefusal(r"unprivileged users are not permitted to log in", hint="", final=False),
    _KnownRefusal(
        r"access denied.*no active jobs",
        hint="the node accepts logins only from users with a running Slurm job",
        final=False,
    ),
    # ssh(1) and sshd where MaxSessions is 0
    _KnownRefusal(
        r"session open refused by peer|open failed: (?:connect failed|administratively prohibited)",
        hint="see MaxSessions on the node",
        final=False,
    ),
)

_NOTICE = re.compile(
    r"authori[sz]ed|prohibited|prosecut|monitored|recorded|logged|consent"
    r"|welcome|last login|password will expire|grace login",
    re.I,
)
"""General banner text that is not about this login."""
_WARNING = re.compile(r"could not chdir to home directory|warning: setlocale|^warning: permanently added", re.I)
"""Warnings that do not prevent a command from running."""
_PREFIX = re.compile(r"^(?:warning: |mux_client_\w+: |channel \d+: )", re.I)
"""What ssh and sshd put in front of a message, such as `channel 0: `."""
_NO_SH = re.compile(r"/bin/sh\b.*(?:not found|no such file|cannot execute|permission denied)|\bfork: ", re.I)
"""A login shell's message that it cannot start /bin/sh, such as `bash: /bin/sh: No such file or directory`."""
_SYNTAX_ERROR = re.compile(r"syntax error|parse error|argument list too long|^fish: ", re.I)
"""A login shell's message that it cannot parse a command. fish and zsh parse all of it before they run any line."""


def find(output: str | bytes) -> ServerRefusal | None:
    """Search the server's output for a known refusal. Returns None if it has none."""
    lines = split(output)
    for known in _KNOWN_REFUSALS:
        line = _find_line(known.pattern, lines)
        if line:
            return ServerRefusal(_format_for_message(line), known.hint, known.final)
    return None


def explain_login(output: str | bytes, verdict: str = "") -> ServerRefusal | None:
    """Explain why the server has disconnected during a login. Returns None if it has sent only general notices.

    `output` is all text from the server. `verdict` is the part that it sent after a key was offered.
    """
    known = find(verdict) or find(output)
    if known:
        return known

    # The message is not a known one. Text that came after our key is about this login, so show it as it is.
    verdict_lines = split(verdict)
    if verdict_lines:
        return ServerRefusal(_format_for_message(" ".join(verdict_lines)))

    # Otherwise we can only guess that the reason is among the lines that are no general notice or harmless warning.
    lines = [line for line in split(output) if not _NOTICE.search(line) and not _WARNING.search(line)]
    if not lines:
        return None
    text = " ".join(lines)
    if len(text) > MAX_SHOWN:
        text = "…" + text[-(MAX_SHOWN - 1) :]  # keep the end, because the general banner comes first
    return ServerRefusal(_format_for_message(text), LOG_HINT, certain=False)


def explain_session(stdout: str | bytes, stderr: str | bytes, status: int | None = None) -> ServerRefusal:
    """Explain why a session ended without running its command, from its output and its exit status."""
    known = find(stderr) or find(stdout)
    if known:
        return known

    lines = [line for line in split(stdout) + split(stderr) if not _WARNING.search(line)]
    if not lines:
        return ServerRefusal(
            "the login shell runs no commands, and prints nothing",
            "see the account's shell on the node (`getent passwd USER`: /bin/false?) "
            "and forced commands (`command=`, ForceCommand)",
        )

    syntax_error = find_syntax_error(stderr)
    if syntax_error:
        return ServerRefusal(f"the login shell cannot parse the command: {_format_for_message(syntax_error)}")

    sh_error = _find_line(_NO_SH, lines)
    if sh_error:
        return ServerRefusal(f"the login shell cannot run /bin/sh: {_format_for_message(sh_error)}")

    if status == REFUSED:
        text = _format_for_message(" ".join(lines))
        return ServerRefusal(f"login refused by the server: {text}")

    # Something has printed text, and it was not our command.
    return ServerRefusal(
        f"the login runs a forced command: {_format_for_message(lines[0])}",
        "see `command=` in authorized_keys, ForceCommand in sshd_config, "
        "and `exit` in the shell's startup files on the node",
    )


def find_syntax_error(stderr: str | bytes) -> str:
    """Return the login shell's syntax error, or ''. Such an error is in the command and is not a refusal."""
    return _find_line(_SYNTAX_ERROR, split(stderr))


def login_error(where: str, output: str | bytes, evidence: Evidence, verdict: str = "") -> LoginError:
    """Build the error for a login that the server aborted.

    It is a LoginTimeout if another attempt may succeed. `where` names the login, as `user@host`. `output` and `verdict`
    are as for `explain_login`.
    """
    refusal = explain_login(output, verdict)
    if refusal is None:
        return LoginTimeout(f"{where}: the connection ended during the login", hint=LOG_HINT, evidence=evidence)

    error_class = LoginError if refusal.final else LoginTimeout
    summary = "login refused by the server" if refusal.certain else "the server ended the login after this message"
    return error_class(f"{where}: {summary}: {refusal.text}", hint=refusal.hint, evidence=evidence)


def session_error(
    stdout: str | bytes, stderr: str | bytes, node: str, where: str = "", status: int | None = None
) -> ShellError:
    """Build the error for a session that ended without running its command.

    `node` is the node's name, and `status` is the session's exit status. If `where` is given, such as `user@host`, the
    message begins with it.
    """
    refusal = explain_session(stdout, stderr, status)
    output = clean("\n".join([*split(stderr), *split(stdout)]))
    return ShellError(
        f"{where}: {refusal.text}" if where else refusal.text,
        hint=refusal.hint,
        evidence=Evidence(node, exit_status=status, stderr=output),
    )


def split(output: str | bytes) -> list[str]:
    """Split the end of a server's output into sanitised lines, and drop those without a letter or digit.

    The output may have been sanitised before by `clean`, which replaces each newline with `·`. So that splits too.
    """
    if isinstance(output, bytes):
        output = output.decode("utf-8", "replace")
    raw_lines = re.split(r"[\r\n·]+", output[-_MAX_READ:])
    lines = (clean(line, 1000).strip() for line in raw_lines)
    return [line for line in lines if re.search(r"\w", line)]


def _find_line(pattern: re.Pattern[str], lines: list[str]) -> str:
    """Return the first line that contains the pattern, or ""."""
    for line in lines:
        if pattern.search(line):
            return line
    return ""


def _format_for_message(line: str) -> str:
    """Shorten a line from the server, and remove its technical prefix and its full stop."""
    return clean(_PREFIX.sub("", line).rstrip("."), MAX_SHOWN)
