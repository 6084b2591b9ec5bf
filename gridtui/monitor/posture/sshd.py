"""Parse sshd's settings from `sshd -T` or, without root, from its files.

`sshd -T` prints one `keyword value` per line. In sshd_config(5) the first value of a keyword wins, `Include` is expanded in place, and
`Match` blocks apply only to some logins. Command-line options override the files.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterator, Mapping
from itertools import chain
from types import MappingProxyType

from ...model import Unsupported, clean
from .scan import NEEDS_ROOT, NOT_REPORTED, NotApplicable, Sshd

KEYWORDS = (
    "port",
    "listenaddress",
    "permitrootlogin",
    "pubkeyauthentication",
    "passwordauthentication",
    "kbdinteractiveauthentication",
    "usepam",
    "permitemptypasswords",
    "authenticationmethods",
    "permituserenvironment",
    "strictmodes",
    "maxauthtries",
    "logingracetime",
    "x11forwarding",
    "allowtcpforwarding",
    "allowagentforwarding",
    "gatewayports",
    "permittunnel",
    "allowusers",
    "allowgroups",
    "denyusers",
    "denygroups",
    "authorizedkeysfile",
    "authorizedkeyscommand",
    "trustedusercakeys",
    "hostbasedauthentication",
    "ciphers",
    "macs",
    "kexalgorithms",
    "hostkeyalgorithms",
)
"""The keywords that are checked or tracked for drift."""

_DEFAULTS = {
    "permitrootlogin": "prohibit-password",
    "pubkeyauthentication": "yes",
    "passwordauthentication": "yes",
    "kbdinteractiveauthentication": "yes",
    "usepam": "no",
    "permitemptypasswords": "no",
    "authenticationmethods": "any",
    "permituserenvironment": "no",
    "strictmodes": "yes",
    "maxauthtries": "6",
    "x11forwarding": "no",
    "allowusers": "",
    "allowgroups": "",
    "hostbasedauthentication": "no",
}
"""Defaults of sshd_config(5), unchanged since OpenSSH 7.0. Default algorithms vary by version and stay unknown."""

_ALIASES = {
    "challengeresponseauthentication": "kbdinteractiveauthentication",
    "keyboardinteractiveauthentication": "kbdinteractiveauthentication",
    "skeyauthentication": "kbdinteractiveauthentication",
    "dsaauthentication": "pubkeyauthentication",
}
_LISTS = frozenset({"port", "listenaddress", "allowusers", "allowgroups", "denyusers", "denygroups"})
"""Keywords whose repeated values accumulate."""
_ALGORITHMS = frozenset({"ciphers", "macs", "kexalgorithms", "hostkeyalgorithms"})
_LINE = re.compile(r"([A-Za-z0-9]{1,40})(?:[ \t]*=[ \t]*|[ \t]+)(.{1,2000})")
_DEPTH = 8
_LINES = 4000


def read(sections: Mapping[str, bytes]) -> Sshd | Unsupported | NotApplicable:
    if "sshd.none" in sections:
        return NotApplicable("no sshd")
    if "sshd.effective" in sections:
        settings = dict(_merge(_pairs(sections["sshd.effective"].split(b"\n"))))
        if "passwordauthentication" not in settings:
            return Unsupported("malformed: sshd -T")
        # sshd -T omits unset lists.
        return Sshd(MappingProxyType({"allowusers": "", "allowgroups": "", **settings}), True)
    if "sshd.files" in sections:
        return _files(sections["sshd.files"], sections.get("sshd.options", b""))
    return NOT_REPORTED


def _pairs(lines: list[bytes]) -> Iterator[tuple[str, str]]:
    for line in lines[:_LINES]:
        match = _LINE.fullmatch(clean(line.strip().replace(b"\t", b" "), 2100))
        if match:
            name = match[1].lower()
            yield _ALIASES.get(name, name), match[2].strip().strip('"')


def _merge(pairs: Iterator[tuple[str, str]]) -> dict[str, str]:
    settings: dict[str, str] = {}
    for name, value in pairs:
        if name in KEYWORDS:
            if name not in settings:
                settings[name] = value
            elif name in _LISTS:
                settings[name] = f"{settings[name]} {value}"
    if settings.get("permitrootlogin") == "without-password":  # deprecated alias
        settings["permitrootlogin"] = "prohibit-password"
    return settings


class _ConfigTree:
    """Walks the configuration files as sshd does. `uncertain` collects keywords that are unknown or depend on the login."""

    def __init__(self, files: Mapping[str, list[bytes] | None]) -> None:
        self.files = files
        self.uncertain: set[str] = set()
        self.incomplete = False
        """An unconditionally included file was unreadable, so only the values set before it are certain."""
        self._left = _LINES

    def walk(self, path: str, depth: int = 0, conditional: bool = False) -> Iterator[tuple[str, str]]:
        rows = self.files.get(path)
        if rows is None or depth > _DEPTH:
            self._mark_unreadable(conditional)
            return
        within = conditional
        for name, value in _pairs(rows):
            self._left -= 1
            if self._left < 0:
                self._mark_unreadable(False)
                return
            if name == "match":
                within = conditional or value.lower() != "all"
            elif name == "include":
                for pattern in value.split():
                    yield from self._include(pattern.strip('"'), depth, within)
            elif not within:
                if not self.incomplete:
                    yield name, value
            else:
                self.uncertain.add(name)  # overrides the global value for matching logins

    def _include(self, pattern: str, depth: int, within: bool) -> Iterator[tuple[str, str]]:
        full = pattern if pattern.startswith("/") else f"/etc/ssh/{pattern}"
        paths = sorted(path for path in self.files if fnmatch.fnmatchcase(path, full))
        if not paths and not full.startswith("/etc/ssh/sshd_config.d/"):
            self._mark_unreadable(within)  # the scan does not read this location
        for path in paths:
            yield from self.walk(path, depth + 1, within)

    def _mark_unreadable(self, conditional: bool) -> None:
        if conditional:
            self.uncertain |= set(KEYWORDS)
        else:
            self.incomplete = True


def _files(text: bytes, options: bytes) -> Sshd | Unsupported:
    files: dict[str, list[bytes] | None] = {}
    path = ""
    for line in text.split(b"\n")[:_LINES]:
        if line.startswith(b"file "):
            path = clean(line[5:], 256)
            files.setdefault(path, [])
        elif line == b"unreadable":
            files[path] = None
        elif line.startswith(b" ") and (rows := files.get(path)) is not None:
            rows.append(line)
    main = next(iter(files), "")
    if not main or files[main] is None:
        return Unsupported(NEEDS_ROOT)
    tree = _ConfigTree(files)
    settings = _merge(chain(_pairs(options.split(b"\n")), tree.walk(main)))
    for name, value in _DEFAULTS.items():
        if name not in settings and not tree.incomplete:
            settings[name] = value
    for name in tuple(settings):
        # `+`, `-` and `^` modify sshd's built-in list, which is unknown.
        if name in tree.uncertain or (name in _ALGORITHMS and settings[name][:1] in "+-^"):
            del settings[name]
    return Sshd(MappingProxyType(settings), False)
