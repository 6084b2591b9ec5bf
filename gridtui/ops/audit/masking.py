"""Remove passwords and tokens from a command before it is stored in the audit log.

Each pattern marks what it hides as the group `secret`. The forms of each program are those of its manual page.
"""

from __future__ import annotations

import re
from functools import cache

from ...model import clean

MAX_TEXT = 2000

_WORD_PART = r"""(?:"[^"]*"|'[^']*'|\\.|[^\s'"\\;&|])"""
"""One part of a word of the shell: a quoted string, an escaped character, or an ordinary character."""
_SECRET = rf"(?P<secret>{_WORD_PART}+)"
_VALUE = r"""(?P<secret>"[^"]*"|'[^']*'|[^\s'"]+)"""
"""A quoted value, or a plain one. That ends at a quote, because the whole text may be inside quotes."""
_SENSITIVE = r"(?:passw(?:or)?d|passphrase|secret|token|credentials?|(?:api|access|auth|private)[_-]?key)"


def _user_and_secret(separator: str) -> str:
    """Return a pattern for `USER:SECRET` with this separator, in quotes or not."""
    opening_quote = r"""(?P<quote>['"])?"""
    user = rf'''[^\s'"{separator}]*'''
    up_to_closing_quote = r".*?(?=(?P=quote))"
    rest_of_word = rf"{_WORD_PART}+"
    # `(?(quote)A|B)` matches A if there was an opening quote, and B otherwise.
    secret = rf"(?P<secret>(?(quote){up_to_closing_quote}|{rest_of_word}))"
    return opening_quote + user + separator + secret


_ANYWHERE = (
    # password=SECRET, "api_key": "SECRET"
    rf"""{_SENSITIVE}\w{{0,20}}["']?\s?[=:]\s?{_VALUE}""",
    # DB_PASS=SECRET, MYSQL_PWD=SECRET
    rf"(?:\b|_)(?:pass|psk|\w*_pwd|sshpass|rediscli_auth)={_VALUE}",
    # --token SECRET, aws_secret_access_key SECRET
    rf"(?:\s--?[\w-]{{0,30}}(?:{_SENSITIVE}|pass|bearer)|\b\w+_secret_\w*key)\s+(?!-){_VALUE}",
    # Authorization: Bearer SECRET
    rf"\b(?:bearer|authorization: (?:basic|token))\s+{_VALUE}",
    # https://user:SECRET@host
    r"://[^\s/:@]{0,100}:(?P<secret>[^\s/]+)(?=@)",
    # SQL: IDENTIFIED BY 'SECRET'
    r"""\b(?:identified(?: with \w+)? by|password)[\s(]+\\?['"](?P<secret>[^'"]+?)\\?['"]""",
    # echo SECRET | sudo -S, and other programs that read a secret from standard input
    r"\b(?:echo|printf)\s+(?P<secret>[^|\n]{1,300}?)\s*\|\s*"
    r"(?:sudo\s+-\w*S|(?:sudo\s+)?(?:\w*passwd|cryptsetup|kinit)\b|[^|;&\n]*--password-stdin)",
    # chpasswd <<< SECRET
    rf"(?:\w*passwd|sudo\s+-S|--password-stdin)\b[^|;&\n]*<<<\s*{_SECRET}",
    # sshpass -p SECRET
    rf"\bsshpass(?:\s+-[ve])*\s+-v?p\s*{_SECRET}",
)
"""The forms of a secret in any command."""
_REGISTRY_LOGIN = r"(?:docker|podman|buildah|skopeo|oc|az|cf|registry)\s+login"
_BY_PROGRAM = {
    r"mysql\w*|mariadb[\w-]*|xtrabackup|7z[arz]?|(?:un)?rar": rf"-h?p{_SECRET}",
    r"curl": rf"(?:-[a-zA-Z]*[uUE]\s*|--(?:proxy-)?(?:user|cert)[\s=]+){_user_and_secret(':')}",
    r"https?|httpie": rf"(?:-a|--auth)[\s=]*{_user_and_secret(':')}",
    r"etcdctl": rf"--user[\s=]+{_user_and_secret(':')}",
    r"lftp": rf"-u\s*{_user_and_secret(',')}",
    r"smb\w+|rpcclient|net|samba-tool": rf"(?:-U\s*|--user[\s=]+){_user_and_secret('%')}",
    r"sqlplus|expdp|impdp": _user_and_secret("/"),
    rf"mongo\w*|useradd|usermod|ncftp\w*|cqlsh|{_REGISTRY_LOGIN}": rf"-p\s*{_SECRET}",
    r"ipmitool|sqlcmd|bcp|(?:un)?zip|mosquitto_\w+|ssh-keygen": rf"-P\s*{_SECRET}",
    r"ssh-keygen": rf"-N\s*{_SECRET}",
    r"redis-\w+|valkey-\w+": rf"-a\s+{_SECRET}",
    r"ldap\w+": rf"-[xZL]*w\s*{_SECRET}",
    r"ldappasswd|slappasswd": rf"-[as]\s+{_SECRET}",
    r"snmp\w+": rf"-[cAX]\s*{_SECRET}",
    r"openssl": rf"(?:-k\s+|pass:){_SECRET}",
    r"nmcli|mysqladmin": rf"[\w.-]*(?:password|psk)\s+{_SECRET}",
    r"wpa_passphrase|add_user|change_password": rf"{_WORD_PART}+\s+{_SECRET}",
    r"htpasswd(?=\s+(?:-\w+\s+)*-\w*b)": rf"{_SECRET}\s*(?:$|[;&|>])",
}
"""Programs, and the form of a secret among their arguments."""
_ARGUMENTS = r"""(?P<arguments>(?:"[^"]*"|'[^']*'|\\\n|[^;&|\n])*)"""
"""The rest of a command, up to a `;`, `&`, `|` or newline that is not quoted."""


@cache
def _compile_general_forms() -> list[re.Pattern[str]]:
    return [re.compile(form, re.IGNORECASE) for form in _ANYWHERE]


@cache
def _compile_program_forms() -> list[tuple[re.Pattern[str], re.Pattern[str]]]:
    """Return pairs of patterns: for a call of a program with its arguments, and for a secret among those."""
    pairs = []
    for programs, form in _BY_PROGRAM.items():
        # The program's name must be a whole word, and the secret's form must begin a word.
        call = re.compile(rf"(?<![\w.-])(?:{programs})(?=\s){_ARGUMENTS}")
        secret = re.compile(rf"(?<=\s){form}")
        pairs.append((call, secret))
    return pairs


def _find_secrets(text: str) -> list[tuple[int, int]]:
    """Return the start and the end of each secret in the text, in order. They may overlap."""
    matches: list[re.Match[str]] = []
    for form in _compile_general_forms():
        matches += form.finditer(text)
    for program, form in _compile_program_forms():
        for call in program.finditer(text):
            matches += form.finditer(text, call.start("arguments"), call.end("arguments"))
    return sorted(match.span("secret") for match in matches)


def mask_secrets(text: str) -> str:
    """Return one sanitised line, without the values that look like passwords or tokens."""
    text = text[: 2 * MAX_TEXT]  # limits the search, but still covers a secret that the final cut would split
    parts = []
    position = 0
    for start, end in _find_secrets(text):
        if start >= position:  # otherwise it overlaps the previous secret
            parts += [text[position:start], "***"]
        position = max(position, end)
    parts.append(text[position:])
    return clean("".join(parts), MAX_TEXT)
