"""Remove passwords and tokens from a command before it is stored. Each program's form is that of its manual page."""

from __future__ import annotations

import re
from functools import cache

from ...model import clean

MAX_TEXT = 2000

_WORD = r"""(?:"[^"]*"|'[^']*'|\\.|[^\s'"\\;&|])"""
_SECRET = rf"(?P<secret>{_WORD}+)"
_VALUE = r"""(?P<secret>"[^"]*"|'[^']*'|[^\s'"]+)"""
"""Ends at a quote, because the whole text may be inside one."""
_SENSITIVE = r"(?:passw(?:or)?d|passphrase|secret|token|credentials?|(?:api|access|auth|private)[_-]?key)"


def _after(separator: str) -> str:
    """Match `USER:SECRET`, in quotes or not."""
    return rf"""(?P<quote>['"])?[^\s'"{separator}]*{separator}(?P<secret>(?(quote).*?(?=(?P=quote))|{_WORD}+))"""


_ANYWHERE = (
    rf"""{_SENSITIVE}\w{{0,20}}["']?\s?[=:]\s?{_VALUE}""",
    rf"(?:\b|_)(?:pass|psk|\w*_pwd|sshpass|rediscli_auth)={_VALUE}",
    rf"(?:\s--?[\w-]{{0,30}}(?:{_SENSITIVE}|pass|bearer)|\b\w+_secret_\w*key)\s+(?!-){_VALUE}",
    rf"\b(?:bearer|authorization: (?:basic|token))\s+{_VALUE}",
    r"://[^\s/:@]{0,100}:(?P<secret>[^\s/]+)(?=@)",
    r"""\b(?:identified(?: with \w+)? by|password)[\s(]+\\?['"](?P<secret>[^'"]+?)\\?['"]""",
    # A secret on standard input.
    r"\b(?:echo|printf)\s+(?P<secret>[^|\n]{1,300}?)\s*\|\s*(?:sudo\s+-\w*S|(?:sudo\s+)?(?:\w*passwd|cryptsetup|kinit)\b|[^|;&\n]*--password-stdin)",
    rf"(?:\w*passwd|sudo\s+-S|--password-stdin)\b[^|;&\n]*<<<\s*{_SECRET}",
)
_BY_PROGRAM = {
    r"mysql\w*|mariadb[\w-]*|xtrabackup|7z[arz]?|(?:un)?rar": rf"-h?p{_SECRET}",
    r"curl": rf"(?:-[a-zA-Z]*[uUE]\s*|--(?:proxy-)?(?:user|cert)[\s=]+){_after(':')}",
    r"https?|httpie": rf"(?:-a|--auth)[\s=]*{_after(':')}",
    r"etcdctl": rf"--user[\s=]+{_after(':')}",
    r"lftp": rf"-u\s*{_after(',')}",
    r"smb\w+|rpcclient|net|samba-tool": rf"(?:-U\s*|--user[\s=]+){_after('%')}",
    r"sqlplus|expdp|impdp": _after("/"),
    r"mongo\w*|useradd|usermod|ncftp\w*|cqlsh|(?:docker|podman|buildah|skopeo|oc|az|cf|registry)\s+login": rf"-p\s*{_SECRET}",
    r"ipmitool|sqlcmd|bcp|(?:un)?zip|mosquitto_\w+|ssh-keygen": rf"-P\s*{_SECRET}",
    r"ssh-keygen": rf"-N\s*{_SECRET}",
    r"redis-\w+|valkey-\w+": rf"-a\s+{_SECRET}",
    r"ldap\w+": rf"-[xZL]*w\s*{_SECRET}",
    r"ldappasswd|slappasswd": rf"-[as]\s+{_SECRET}",
    r"snmp\w+": rf"-[cAX]\s*{_SECRET}",
    r"openssl": rf"(?:-k\s+|pass:){_SECRET}",
    r"nmcli|mysqladmin": rf"[\w.-]*(?:password|psk)\s+{_SECRET}",
    r"wpa_passphrase|add_user|change_password": rf"{_WORD}+\s+{_SECRET}",
    r"htpasswd(?=\s+(?:-\w+\s+)*-\w*b)": rf"{_SECRET}\s*(?:$|[;&|>])",
}
"""Programs, and the form of a secret among their arguments."""


@cache
def _compile() -> tuple[list[re.Pattern[str]], list[tuple[re.Pattern[str], re.Pattern[str]]]]:
    anywhere = [*_ANYWHERE, rf"\bsshpass(?:\s+-[ve])*\s+-v?p\s*{_SECRET}"]
    arguments = r"""((?:"[^"]*"|'[^']*'|\\\n|[^;&|\n])*)"""
    return [re.compile(form, re.IGNORECASE) for form in anywhere], [
        (re.compile(rf"(?<![\w.-])(?:{programs})(?=\s){arguments}"), re.compile(rf"(?<=\s){form}"))
        for programs, form in _BY_PROGRAM.items()
    ]


def mask_secrets(text: str) -> str:
    """Return one sanitised line, without the values that look like passwords or tokens."""
    text = text[: 2 * MAX_TEXT]
    anywhere, by_program = _compile()
    spans = [match.span("secret") for form in anywhere for match in form.finditer(text)]
    for program, form in by_program:
        for call in program.finditer(text):
            spans += [match.span("secret") for match in form.finditer(text, *call.span(1))]
    parts = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            parts += [text[position:start], "***"]
        position = max(position, end)
    return clean("".join([*parts, text[position:]]), MAX_TEXT)
