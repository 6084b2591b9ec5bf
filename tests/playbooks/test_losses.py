"""What hardening takes away, from a node's facts; and the owner's automatic.conf."""

import os
import runpy
import subprocess

import pytest
import yaml

from gridtui.errors import UsageError
from gridtui.model import Node
from gridtui.playbooks.catalogue import shipped
from gridtui.playbooks.losses import build_script, build_scripts, find_losses
from gridtui.playbooks.undo_preview import read_shared_functions

SSHD = """passwordauthentication yes
kbdinteractiveauthentication no
permitrootlogin without-password
x11forwarding no
authorizedkeysfile .ssh/authorized_keys"""


def describe(role, variables, **facts):
    names = ("version", "others", "links", "login", "accounts_end")
    facts = dict.fromkeys(names, "") | {"systemd": "yes", "sshd": SSHD, "ports": "22", **facts, "end": ""}
    output = "".join(f"== {name}\n{text}\n" for name, text in facts.items()).encode()
    return "; ".join(
        f"{loss.what} -> {loss.keep}" for loss in find_losses(Node("a", "a"), [role], variables, output, ["me"])
    )


@pytest.mark.parametrize(
    ("account", "variables", "sshd", "expected"),
    [
        ("ann:1000:/bin/sh:no:ann:256(ED25519)", {}, "", "ssh_users: [grid, ann]"),
        ("ann:1000:/bin/sh:no:ann:256(ED25519)", {"ssh_users": ["ann"]}, "", ""),
        ("ann:1000:/bin/sh:no:ann:256(ED25519)", {"ssh_users": "{{ people }}"}, "", "locks out ann"),
        ("ann:1000:/bin/sh:no:ann:256(ED25519)", {"ssh_group": ""}, "", ""),
        ("ann:1000:/bin/sh:no:ann:256(ED25519)", {}, "allowusers ann", ""),
        ("ann:1000:/bin/sh:no:ann sudo:1024(RSA)", {}, "", "short RSA"),
        ("ann:1000:/bin/sh:yes:ann sudo:", {}, "", "ssh_password_authentication: true"),
        ("ann:1000:/bin/sh:yes:ann sudo:", {"ssh_password_authentication": "yes"}, "", ""),
        ("ann:1000:/bin/sh:yes:ann sudo:", {}, "denygroups sudo", ""),
        ("ann:1000:/bin/sh:locked:ann sudo:256(ED25519)", {}, "usepam yes", ""),
        ("ann:1000:/bin/sh:locked:ann sudo:256(ED25519)", {"ssh_settings": {"UsePAM": False}}, "usepam yes", "PAM"),
        ("ann:1000:/bin/sh:no:ann sudo:256(ED25519)", {"ssh_settings": {"UsePAM": "no"}}, "usepam yes", ""),
        ("ann:1000:/bin/sh:yes:ann sudo:256(ED25519) doubtful", {}, "", "may lock out ann (a key that may not be"),
        ("ann:1000:/bin/sh:no:ann sudo:256(ED25519) doubtful", {}, "", ""),
        ("me:1000:/bin/sh:no:me:", {}, "authorizedkeyscommand /bin/keys", "short RSA keys from a command"),
        ("me:1000:/bin/sh:no:me:", {}, "authorizedkeyscommand /bin/keys\nrequiredrsasize 2048", ""),
        ("ann:3000:/bin/sh:unknown:sudo:", {"ssh_settings": {"UsePAM": "no"}}, "usepam yes", "only PAM can check"),
        ("mail:8:/usr/sbin/nologin:unknown:mail:unknown", {}, "", ""),
        ("tunnel:900:/usr/sbin/nologin:yes:tunnel:", {}, "", "locks out tunnel"),
        ("root:0:/bin/sh:locked:root:unknown", {}, "", ""),
        ("me:1000:/bin/sh:yes:me:", {}, "", ""),
        ("grid:1000:/bin/sh:no:grid:256(ED25519)", {}, "", ""),
        ("root:0:/bin/sh:no:root:256(ED25519)", {"ssh_permit_root_login": False}, "", "locks out root"),
        ("ann:3000:/bin/sh:unknown:domain\tusers sudo:", {}, "", "may lock out ann (perhaps a password"),
        ("ann:3000:/bin/sh:unknown:domain\tusers:", {}, "allowgroups domain", ""),
        ("ann:1000:/bin/sh:yes:ann sudo:unknown", {}, "", "may lock out ann"),
        ("ann:1000:/bin/sh:no:ann:unknown", {}, "", "ssh_users: [grid, ann]"),
        ("\n".join(f"u{n}:1000:/bin/sh:no::256(ED25519)" for n in range(30)), {}, "", "u19 and 10 more (not in"),
        ("not an account", {}, "", "cannot tell"),
    ],
)
def test_locked_out_accounts(account, variables, sshd, expected):
    found = describe("ssh", variables, accounts=account, sshd=f"{SSHD}\n{sshd}")
    assert expected in found and bool(found) == bool(expected)


@pytest.mark.parametrize(
    ("settings", "written", "sshd", "expected"),
    [
        ({"AllowUsers": "me grid"}, "", "", "locks out ann (not in sshd's AllowUsers (me grid))"),
        ({"AllowUsers": ["me", "ann"], "AllowGroups": '"domain users"'}, "", "", ""),
        ({"AllowGroups": '"domain users"'}, "", "", ""),  # sshd joins it with the role's line
        ({"denygroups": '"domain users"'}, "", "", "locks out ann (in sshd's DenyGroups)"),
        ({"AllowUsers": "me"}, "", "allowusers ann", ""),
        ({"AllowUsers": "me"}, "AllowUsers me ann", "allowusers me\nallowusers ann", "locks out ann"),
        ({}, 'AllowGroups "domain users"', "allowgroups domain users", "locks out ann (not in the group ssh-login"),
        ({"AllowGroups": "ann", "AuthenticationMethods": "publickey,password"}, "", "", "new AuthenticationMethods"),
        ({"AllowGroups": "ann", "PermitTTY": False}, "PermitTTY no", "", ""),
        ({}, "AllowGroups ann", "allowgroups ann\ndenyusers bo", "locks out ann (not in the group ssh-login"),
        ({"AllowGroups": "ann", "Port": 2222, "GSSAPIAuthentication": True}, "", "", ""),
        ({"AllowUsers": "{{ people }}"}, "", "allowusers ann", "cannot tell whom ssh_settings locks out"),
    ],
)
def test_accounts_that_ssh_settings_locks_out(settings, written, sshd, expected):
    account = "ann:1000:/bin/sh:no:ann domain\tusers:256(ED25519)"
    found = describe("ssh", {"ssh_settings": settings}, accounts=account, sshd=f"{SSHD}\n{sshd}", sshd_own=written)
    assert expected in found and bool(found) == bool(expected)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ("ldap:listed", ""),
        ("sss:unlisted", "not named here, because sss does not list all its accounts"),
        ("ldap:listed\nldap:cut", "because ldap does not list all"),
    ],
)
def test_a_directory_may_have_further_accounts(states, expected):
    found = describe("ssh", {}, directory=states)
    assert expected in found and bool(found) == bool(expected)


@pytest.mark.parametrize(
    ("facts", "is_named"),
    [
        ({"auth_modules": "pam_unix\npam_ldap", "directory": "ldap:listed"}, False),
        ({"auth_modules": "pam_unix\npam_ldap", "directory": "ldap:listed", "twins": "ann"}, True),
        ({"auth_modules": "pam_unix\npam_ldap"}, True),
        ({"auth_modules": "pam_unix\npam_krb5"}, True),
    ],
)
def test_a_local_account_may_have_its_password_elsewhere(facts, is_named):
    found = describe("ssh", {}, accounts="ann:1000:/bin/sh:locked:ann sudo:", **facts)
    assert ("may lock out ann (perhaps a password" in found) is is_named


def test_the_group_is_not_planned_while_a_directory_is_down():
    with pytest.raises(UsageError, match="the directory sss does not answer"):
        describe("ssh", {}, directory="sss:offline\nsss:unlisted")
    assert "because sss does not answer" in describe("ssh", {"ssh_group": ""}, directory="sss:offline")


def test_an_incomplete_list_of_accounts_is_reported():
    output = f"== sshd\n{SSHD}\n== end\n== accounts\n".encode()
    [loss] = find_losses(Node("a", "a"), ["ssh"], {}, output, [])
    assert "the node's answer is incomplete" in loss.what


@pytest.mark.needs("ssh-keygen")
def test_sshd_keys_in_mixed_case(tmp_path):
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", tmp_path / "Key-root"], check=True)
    settings = "PasswordAuthentication no\nKbdInteractiveAuthentication no\nPermitRootLogin yes\nX11Forwarding no"
    tools = {"sshd": f"echo '{settings}\nAuthorizedKeysFile {tmp_path}/Key-%u.pub'", "id": "echo 0"}
    for name, command in tools.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{command}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    scripts = build_scripts(["ssh"], {})
    output = b"".join(subprocess.check_output(["sh", "-c", script], env=environment) for script in scripts)
    losses = find_losses(Node("a", "a"), ["ssh"], {"ssh_permit_root_login": "no"}, output, [])
    assert "locks out root" in [loss.what for loss in losses]


@pytest.mark.parametrize("line", SSHD.splitlines())
def test_a_missing_sshd_key_is_named(line):
    assert f"`sshd -T` did not print {line.split()[0]} " in describe("ssh", {}, sshd=SSHD.replace(line, ""))


@pytest.mark.parametrize(
    ("socket", "variables", "expected"),
    [
        ("tcp 00000000:01BD 7", {}, "closes 445/tcp of smbd to all but the grid -> firewall_services: [{port: 445}]"),
        (f"udp {'0' * 32}:14E9 7", {}, "5353/udp (NAME.local)"),
        ("tcp 00000000:0801 0", {}, "2049/tcp of the kernel"),
        ("tcp 00000000:01BD 7", {"firewall_services": [{"port": "440-450"}]}, ""),
        ("tcp 00000000:01BD 7", {"firewall_services": [{"port": 445, "proto": "udp"}]}, "445/tcp"),
        ("tcp 0100007F:01BD 7", {}, ""),
        ("tcp 00000000:0016 7", {}, ""),
        ("udp 00000000:A000 7", {}, ""),
    ],
)
def test_closed_ports(socket, variables, expected):
    found = describe("firewall", variables, sockets=socket, programs="7 smbd\n7 systemd")
    assert expected in found and bool(found) == bool(expected)


@pytest.mark.parametrize(("intact", "warns"), [("", True), ("0123", False)])
def test_a_changed_table_is_named(intact, warns):
    assert ("by hand" in describe("firewall", {}, table="table inet gridtui {\n}", intact=intact)) == warns


@pytest.mark.parametrize(
    ("keyword", "now", "after", "warns"),
    [
        ("PermitRootLogin", "without-password", "no", True),
        ("PermitRootLogin", "yes", "prohibit-password", True),
        ("PermitRootLogin", "no", "without-password", False),
        ("PermitRootLogin", "without-password", "prohibit-password", False),
        ("PasswordAuthentication", "yes", "no", True),
        ("PasswordAuthentication", "no", "yes", False),
        ("AuthorizedKeysFile", ".ssh/authorized_keys /etc/keys/%u", ".ssh/authorized_keys", True),
        ("AuthorizedKeysFile", ".ssh/authorized_keys", ".ssh/authorized_keys .ssh/authorized_keys2", False),
        ("TrustedUserCAKeys", "/etc/ssh/ca.pub", "none", True),
        ("TrustedUserCAKeys", "none", "/etc/ssh/ca.pub", False),
        ("PubkeyAcceptedAlgorithms", "ssh-ed25519,rsa-sha2-512", "ssh-ed25519", True),
        ("PubkeyAcceptedAlgorithms", "ssh-ed25519", "rsa-sha2-512,ssh-ed25519", False),
        ("AllowUsers", "ann bob", "bob", True),
        ("AllowUsers", "ann bob", "a* bob", False),
        ("AllowGroups", "ssh-login root sudo", "", False),
        ("AuthenticationMethods", "any", "publickey,password", True),
        ("AuthenticationMethods", "publickey", "any", False),
        ("RequiredRSASize", "2048", "3072", True),
        ("RequiredRSASize", "2048", "1024", False),
        ("ListenAddress", "192.0.2.1:22 127.0.0.1:22", "127.0.0.1:22", True),
        ("ListenAddress", "192.0.2.1:22", "[::]:22 0.0.0.0:22", False),
        ("Ciphers", "aes256-ctr,aes256-gcm@openssh.com", "aes256-gcm@openssh.com", True),
        ("MaxAuthTries", "6", "2", True),
        ("X11Forwarding", "no", "yes", False),
    ],
)
def test_an_undo_of_ssh_names_the_settings_that_may_end_a_login(keyword, now, after, warns):
    lines = f"sshd_now {keyword.lower()} {now}\nsshd_after usedns no\nsshd_after {keyword.lower()} {after}"
    assert (f"removes sshd's `{keyword} " in describe("undo ssh", {}, undo=lines)) == warns


@pytest.mark.parametrize(("setting", "removes"), [(None, True), (False, False), ("no", False)])
def test_the_inventory_can_keep_the_packages(tmp_path, setting, removes):
    (tmp_path / "base").mkdir()
    (tmp_path / "base/packages").write_text("chrony\nlibedit2\n")
    script = build_script(["undo base"], {"gridtui_remove_packages": setting})
    script = script.replace("/var/lib/gridtui/record", str(tmp_path)).replace("command -v apt-get", "false")
    output = subprocess.check_output(["sh", "-c", script])
    losses = [loss.what for loss in find_losses(Node("a", "a"), ["undo base"], {}, output, [])]
    packages = ["removes the packages chrony, libedit2, with their data and logs"] if removes else []
    assert losses == ["loses the stricter kernel settings", *packages]


@pytest.mark.parametrize("role", ["base", "users", "ssh"])
def test_a_second_run_names_the_edits_that_it_overwrites(role):
    assert describe(role, {}, edits_other="/etc/c") == ""
    found = describe(role, {}, **{f"edits_{role}": "/etc/a\n/etc/b"})
    assert found.startswith("overwrites the edits in /etc/a, /etc/b (a copy goes to")


def test_an_undo_of_users_refuses_an_edited_sudo_rule_unless_it_is_the_logins():
    people = '{"people": {"me": {}, "b.ob": {}}}'
    describe("undo users", {}, people=people, edited_rules="/etc/sudoers.d/gridtui-user-me")
    with pytest.raises(UsageError, match=r"gridtui-user-b\+ob has been edited"):
        describe("undo users", {}, people=people, edited_rules="/etc/sudoers.d/gridtui-user-b+ob")


def test_an_undo_of_users_does_not_threaten_the_login():
    people = '{"people": {"me": {"created": true}, "bob": {"created": true}}}'
    assert describe("undo users", {}, people=people, uids="me:1\nbob:2").startswith("removes bob;")


@pytest.mark.parametrize(("uids", "removes"), [("bob:2", True), ("bob:3", False), ("robert:2", False)])
def test_an_undo_of_users_removes_only_the_account_that_it_has_created(uids, removes):
    people = '{"people": {"bob": {"created": true, "uid": 2}}}'
    assert ("removes bob" in describe("undo users", {}, people=people, uids=uids)) == removes


def test_an_undo_of_users_names_the_groups_that_people_lose():
    people = '{"people": {"bob": {"joined": ["research"]}}}'
    assert describe("undo users", {}, people=people, uids="bob:2").startswith("takes bob out of the group research")


@pytest.mark.parametrize(("keys", "warns"), [('["ssh-ed25519 AAAA"]', True), ("[]", False)])
def test_an_undo_of_users_warns_that_it_may_remove_the_last_key(keys, warns):
    people = '{"people": {"bob": {"keys": KEYS}}}'.replace("KEYS", keys)
    assert ("added for bob, which locks out" in describe("undo users", {}, people=people, uids="bob:2")) == warns


@pytest.mark.parametrize(("busy_uids", "warns"), [("0\n2", True), ("0\n22", False)])
def test_an_undo_of_users_says_first_whom_it_cannot_remove(busy_uids, warns):
    people = '{"people": {"bob": {"created": true}}}'
    found = describe("undo users", {}, people=people, uids="bob:2", busy_uids=busy_uids)
    assert ("will fail for bob" in found) == warns


def test_only_the_default_packages_of_base_count_as_ours():
    defaults = yaml.safe_load((shipped() / "roles/base/defaults/main.yml").read_text())
    for variable in ("base_packages", "base_time_packages"):
        names = "|".join(defaults[variable]).split("|")
        assert f"{variable.upper()}='{' '.join(names)}'" in read_shared_functions()


def test_the_owners_automatic_conf_is_kept():
    merge = runpy.run_path(str(shipped() / "roles/updates/filter_plugins/gridtui_updates.py"))["merge_automatic"]
    owner = "[commands]\napply_updates = no\n# mine\n[emitters]\nemit_via = email\n[base]\nexclude = kernel*,\n  zfs"
    merged = merge(owner, {"apply_updates": "yes"}, ["*nvidia*"], "excludepkgs=docker-ce")
    assert merged.startswith("[commands]\napply_updates = yes\n# mine\n[emitters]\nemit_via = email\n[base]\n")
    assert merged.endswith("\nexcludepkgs = kernel* zfs docker-ce *nvidia*\n")
    assert merge(merged, {"apply_updates": "yes"}, ["*nvidia*"], "excludepkgs=docker-ce") == merged
    assert merge(merged, {}, [], "").endswith("[base]\nexcludepkgs = kernel* zfs\n")
