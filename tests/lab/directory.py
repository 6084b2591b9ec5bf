"""A site with directory logins: a real slapd on one node, and nodes that ask it through nslcd or sssd."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping

from . import image
from .docker import docker
from .lab import Lab

_NSLCD_PACKAGES = ("libnss-ldapd", "libpam-ldapd", "nslcd")
_SSSD_PACKAGES = ("libnss-sss", "libpam-sss", "libsss-sudo", "sssd-ldap")
IMAGE = image.Recipe(
    name="directory",
    base=image.NODE,
    packages=("slapd", *_NSLCD_PACKAGES, *_SSSD_PACKAGES),
    setup="systemctl disable nslcd sssd slapd",
)
PASSWORD = "directory-8Rw3"
SHARED_GID = 20000
"""The primary group of the directory's accounts, `domain users`."""

_SLAPD = """
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/nis.schema
attributetype ( 1.3.6.1.4.1.24552.500.1.1.1.13 NAME 'sshPublicKey' SYNTAX 1.3.6.1.4.1.1466.115.121.1.40 )
attributetype ( 1.3.6.1.4.1.15953.9.1.1 NAME 'sudoUser' SUP name )
attributetype ( 1.3.6.1.4.1.15953.9.1.2 NAME 'sudoHost' SUP name )
attributetype ( 1.3.6.1.4.1.15953.9.1.3 NAME 'sudoCommand' SUP name )
objectclass ( 1.3.6.1.4.1.15953.9.2.1 NAME 'sudoRole' MUST cn MAY ( sudoUser $ sudoHost $ sudoCommand ) )
moduleload back_mdb
loglevel 0
sizelimit {size_limit}
database mdb
maxsize 200000000
suffix dc=lab
directory /srv/ldap
index objectClass,uid,cn,uidNumber,gidNumber,memberUid eq
access to attrs=userPassword by anonymous auth
access to * by * read
"""
_NSLCD = """
uid nslcd
gid nslcd
uri ldap://{address}
base dc=lab
validnames /^.+$/
nss_initgroups_ignoreusers root,lab,sshd
"""
# By default, sssd takes a name with `@` for one of another domain.
_SSSD = """
[sssd]
services = nss, pam, ssh, sudo
domains = lab
[domain/lab]
id_provider = ldap
ldap_uri = ldap://{address}
ldap_search_base = dc=lab
ldap_auth_disable_tls_never_use_in_production = true
ldap_sudo_random_offset = 0
re_expression = ^(?P<name>.+?)(@(?P<domain>lab))?$
"""


def run(lab: Lab, node: str, script: str) -> str:
    """Run a script of any length as root, and return its output."""
    container = lab.node(node).container
    return docker("exec", "-i", container, "sh", "-es", stdin=script.encode(), timeout=600).stdout


def write(path: str, text: str) -> str:
    """Return a command that writes a file."""
    return f"cat >{path} <<'END_OF_FILE'\n{text}\nEND_OF_FILE\n"


def _format_entry(name: str, attributes: Iterable[tuple[str, object]]) -> str:
    lines = [f"{key}:: {base64.b64encode(str(value).encode()).decode()}" for key, value in attributes]
    return "\n".join([f"dn: {name}", *lines, "", ""])


def format_account(name: str, uid: int, **attributes: object) -> str:
    """Return the LDIF of an account with the password `PASSWORD` and the home /home/UID."""
    classes = [("objectClass", kind) for kind in ("account", "posixAccount", "shadowAccount", "extensibleObject")]
    usual = {"uid": name, "cn": name, "uidNumber": uid, "gidNumber": SHARED_GID, "userPassword": PASSWORD}
    usual |= {"homeDirectory": f"/home/{uid}", "loginShell": "/bin/bash"}
    return _format_entry(f"uidNumber={uid},dc=lab", [*classes, *(usual | attributes).items()])


def format_group(name: str, gid: int, members: Iterable[str] = ()) -> str:
    attributes = [("objectClass", "posixGroup"), ("cn", name), ("gidNumber", gid)]
    return _format_entry(f"gidNumber={gid},dc=lab", [*attributes, *(("memberUid", member) for member in members)])


def format_sudo_rule(user: str, command: str) -> str:
    attributes = {"objectClass": "sudoRole", "cn": user, "sudoUser": user, "sudoHost": "ALL", "sudoCommand": command}
    return _format_entry(f"cn={user},dc=lab", attributes.items())


def start_server(lab: Lab, node: str, entries: Iterable[str], size_limit: str = "unlimited") -> None:
    """Start slapd as the unit `directory`, with these entries and no others."""
    top = _format_entry("dc=lab", [("objectClass", "domain"), ("dc", "lab")])
    script = "systemctl stop directory || true; rm -rf /srv/ldap; mkdir /srv/ldap\n"
    script += write("/etc/ldap/lab.conf", _SLAPD.format(size_limit=size_limit))
    script += write("/srv/ldap/all.ldif", "".join([top, format_group("domain users", SHARED_GID), *entries]))
    script += "slapadd -q -f /etc/ldap/lab.conf -l /srv/ldap/all.ldif\n"
    script += "systemd-run --collect -u directory -p Type=forking slapd -f /etc/ldap/lab.conf"
    run(lab, node, script)


def use_nslcd(lab: Lab, node: str, server: str, settings: str = "") -> None:
    configuration = _NSLCD.format(address=lab.node(server).address) + settings
    script = write("/etc/nslcd.conf", configuration) + _choose_service("ldap", without="sss")
    run(lab, node, script + "systemctl restart nslcd")


def use_sssd(lab: Lab, node: str, server: str, settings: Mapping[str, str] | None = None) -> None:
    """Start sssd with an empty cache. `settings` are added to its domain."""
    configuration = _SSSD.format(address=lab.node(server).address)
    configuration += "".join(f"{key} = {value}\n" for key, value in (settings or {}).items())
    script = write("/etc/sssd/sssd.conf", configuration) + _choose_service("sss", without="ldap")
    script += "chmod 600 /etc/sssd/sssd.conf; systemctl stop sssd; rm -f /var/lib/sss/db/* /var/lib/sss/mc/*\n"
    run(lab, node, script + "systemctl reset-failed; systemctl start sssd")


def _choose_service(service: str, without: str) -> str:
    return (
        f"sed -i -E 's/^(passwd|group|shadow):.*/\\1: files {service}/' /etc/nsswitch.conf\n"
        f"DEBIAN_FRONTEND=noninteractive pam-auth-update --disable {without} --enable {service}\n"
    )
