"""What a push keeps and refuses. The script only reads, so this machine is the node, with another home."""

import os
import subprocess

import asyncssh
import pytest

from gridtui.push import TransferOptions, TransferPlan
from gridtui.push.lockout import NodeLogins, PushedFile
from gridtui.push.precheck import RefusedError, inspect_destination
from gridtui.push.sources import PushSources
from gridtui.push.sshd_config import Account, OwnLogin

pytestmark = pytest.mark.invariant

KEY, OTHER = (f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{name * 9} {name}@laptop\n" for name in ("ann", "bob"))


@pytest.fixture
def check(tmp_path):
    """Push `files` (name: text and mode) from a folder of mode 775."""
    home = tmp_path / "people" / "ann"
    source = tmp_path / "source"
    for folder in (home / ".ssh", home / ".config", home / "site", source):
        folder.mkdir(parents=True)
    (home / ".ssh/authorized_keys").write_text(KEY)
    source.chmod(0o775)
    links = {"keys": home / ".ssh", "ann": home, "all": "/", "programs": "/usr/lib", "site": home / "site"}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)

    async def check(files, destination, shell="sh", answers=True, **options):
        for name, (text, mode) in files.items():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            (source / name).write_text(text)
            (source / name).chmod(mode)

        async def run(command, script):
            command = command.replace("/bin/sh -s", f"{shell} -s")
            env = {**os.environ, "HOME": str(home), "SSH_CONNECTION": "::1 1 ::1 22"}
            done = subprocess.run(command, shell=True, input=script, cwd=home, env=env, capture_output=True)  # noqa: ASYNC221
            return done.stdout * answers

        plan = TransferPlan((f"{source}/",), destination.format(tmp_path), options=TransferOptions(**options))
        return (await inspect_destination(PushSources(plan), run)).kept

    return check


def listing(names):
    return dict.fromkeys(names.split(), ("", 420))


@pytest.mark.parametrize("shell", ["dash", "bash", "busybox sh"])
@pytest.mark.parametrize(
    ("names", "destination", "kept"),
    [
        ("a/b", "new", set()),
        ("a/b", "site", {""}),
        (".ssh/config .config/a/b site/a .new/a", "~", {"", ".ssh", ".config"}),
        ("ann/.ssh/config", "{}/people", {"", "ann", "ann/.ssh"}),
        (
            "etc/a bin/a usr/local/bin/a etc/gridtui-test/a",
            "{}/all",
            {"", "etc", "bin", "usr", "usr/local", "usr/local/bin"},
        ),
    ],
)
async def test_kept_directories(check, shell, names, destination, kept):
    assert await check(listing(names), destination, shell) == kept


async def test_without_an_answer_the_names_decide(check):
    assert await check(listing(".ssh/config site/a"), "~", answers=False) == {"", ".ssh"}


@pytest.mark.parametrize(
    ("destination", "reason"),
    [
        ("{}/site", ""),
        ("{}/gone", ""),
        ("{}/keys", "logins depend"),
        ("{}/ann", "logins depend"),
        ("{}/people", "logins depend"),
        ("{}/all", "logins depend"),
        ("{}/programs", "the system depends on /usr/lib"),
    ],
)
async def test_deleting_checks_the_resolved_path(check, destination, reason):
    if reason:
        with pytest.raises(RefusedError, match=reason):
            await check(listing("a"), destination, delete=True)
    await check(listing("a"), destination, delete=True, careful=not reason)


@pytest.mark.parametrize(
    ("name", "text", "mode", "destination", "options", "reason"),
    [
        (".ssh/authorized_keys", KEY + OTHER, 0o600, "~", {}, ""),
        (".ssh/authorized_keys", OTHER, 0o600, "~", {}, "lacks the key ann@laptop"),
        (".ssh/authorized_keys", KEY[1:], 0o600, "~", {}, "lacks the key"),
        (".ssh/authorized_keys", f"\ufeff{KEY}", 0o600, "~", {}, "lacks the key"),
        (".ssh/authorized_keys", KEY.replace(" ", "\n", 1), 0o600, "~", {}, "lacks the key"),
        (".ssh/authorized_keys", f'  command="a b" {KEY}', 0o600, "~", {}, ""),
        (".ssh/authorized_keys", f"# {KEY}", 0o600, "~", {}, "lacks the key"),
        (".ssh/authorized_keys", OTHER, 0o600, "~", {"allow_lockout": True}, ""),
        pytest.param(
            ".ssh/authorized_keys",
            OTHER,
            0o600,
            "~",
            {"filters": ("--exclude=.ssh",)},
            "",
            marks=pytest.mark.needs("rsync"),
        ),
        (".ssh/authorized_keys", OTHER, 0o600, "backup", {}, ""),
        ("authorized_keys", KEY, 0o664, "{}/keys", {}, "--chmod go-w" if os.geteuid() else ""),  # root keeps the mode
        ("authorized_keys", KEY, 0o664, "{}/keys", {"chmod": "D777,go-w"}, ""),
        ("authorized_keys", KEY, 0o600, "{}/keys", {"chmod": "F666"}, "--chmod go-w"),
        (".ssh", "", 0o644, "~", {}, "replace a directory"),
        ("lib", "", 0o644, "/", {}, "replace a directory"),
        ("etc/passwd", "ann:x:1000:1000::/home/ann:/bin/sh\n", 0o644, "/", {}, "lacks the account"),
        ("sshd_config.d/a.conf", "Banner /etc/issue\n", 0o644, "/etc/ssh", {}, ""),
        pytest.param(
            "sshd_config",
            "Bannner x\n",
            0o644,
            "/etc/ssh",
            {},
            "sshd rejects /etc/ssh/sshd_config, line 1",
            marks=pytest.mark.needs("sshd"),
        ),
    ],
)
async def test_files_that_logins_need(check, name, text, mode, destination, options, reason):
    if reason:
        with pytest.raises(RefusedError, match=reason):
            await check({name: (text, mode)}, destination, **options)
    else:
        await check({name: (text, mode)}, destination, **options)


@pytest.mark.parametrize(
    ("path", "owner", "mode", "text", "reason"),
    [
        ("/home/bob/.ssh/authorized_keys", "root", 0o644, KEY, ""),
        ("/home/bob/.ssh/authorized_keys", "root", 0o600, KEY, "--chown bob"),
        ("/root/.ssh/authorized_keys", "bob", 0o600, KEY, "--chown root"),
        ("/etc/ssh/keys/bob", "bob", 0o600, "", "lacks the key"),
        ("/etc/ssh/ssh_host_ed25519_key", "root", 0o600, OTHER, "replaces the host key"),
        ("/etc/ssh/ssh_host_ed25519_key", "root", 0o644, KEY, "others can read"),
        ("/etc/sudoers", "bob", 0o440, "", "--chown root"),
        ("/etc/sudoers.d/lab", "root", 0o644, "", ""),
        ("/etc/sudoers.d/lab", "bob", 0o440, "", "--chown root"),
        ("/etc/sudoers.d/lab", "root", 0o666, "", "--chmod 440"),
    ],
)
def test_lockout_rules(path, owner, mode, text, reason):
    passwd = "bob:x:1000:1000::/home/bob:/bin/sh"
    settings = "AuthorizedKeysFile /etc/ssh/keys/%u"
    logins = NodeLogins.parse(Account("root", "0", "/root"), passwd, settings)
    assert logins.depend_on(path)
    found = logins.explain_lockout(PushedFile(path, owner, mode, text), KEY)
    assert reason in found and bool(found) == bool(reason)


async def test_keys_behind_a_link_are_protected(check, tmp_path):
    home = tmp_path / "people/ann"
    (home / ".ssh/authorized_keys").rename(home / "site/keys")
    (home / ".ssh/authorized_keys").symlink_to("../site/keys")
    with pytest.raises(RefusedError, match="logins depend"):
        await check(listing("a"), "site", delete=True)
    with pytest.raises(RefusedError, match="lacks the key"):
        await check({"keys": (OTHER, 0o600)}, "site")


@pytest.mark.needs("rsync")
@pytest.mark.parametrize(
    ("source", "filters", "reason"),
    [
        ("site", (), ""),
        ("site", ("--exclude=.git",), "has no file to send"),
        ("site/", ("--exclude=.git",), "has no file to send"),
        ("site/assets/", (), "has no file to send"),
        ("links/site", (), "is a link"),
        ("links/site/", (), ""),
    ],
)
async def test_deleting_everything_needs_a_confirmation(tmp_path, source, filters, reason):
    for folder in ("site/.git", "site/assets", "links", "node/site"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "site/.git/HEAD").touch()
    (tmp_path / "site/assets/.gitkeep").touch()
    (tmp_path / "site/assets/current").symlink_to("missing")
    (tmp_path / "links/site").symlink_to("../site")

    async def run(command, script):
        return subprocess.run(command, shell=True, input=script, capture_output=True).stdout  # noqa: ASYNC221

    async def inspect(careful):
        options = TransferOptions(delete=True, filters=filters, careful=careful)
        plan = TransferPlan((f"{tmp_path}/{source}",), f"{tmp_path}/node", options=options)
        await inspect_destination(PushSources(plan), run)

    if reason:
        with pytest.raises(RefusedError, match=reason):
            await inspect(careful=True)
    await inspect(careful=not reason)


def test_sudo_must_go_on_reading_its_directory():
    logins = NodeLogins.parse(Account("root", "0", "/root"), "", "")
    old = "#includedir /etc/sudoers.d\n"
    assert "@includedir" in logins.explain_lockout(PushedFile("/etc/sudoers", "root", 0o440, "ann ALL=ALL"), old)
    assert not logins.explain_lockout(PushedFile("/etc/sudoers", "root", 0o440, "@includedir /etc/sudoers.d"), old)


@pytest.mark.parametrize(
    ("path", "is_ignored"),
    [
        ("/etc/sudoers.d/ann", False),
        ("/etc/sudoers.d/ann.conf", True),
        ("/etc/ssh/sshd_config.d/a.conf", False),
        ("/etc/ssh/sshd_config.d/a", True),
        ("/etc/ssh/a", False),
    ],
)
def test_names_that_sudo_and_sshd_ignore(path, is_ignored):
    logins = NodeLogins.parse(Account("root", "0", "/root"), "", "")
    assert bool(logins.describe_ignored_name(path)) == is_ignored


@pytest.mark.parametrize("key_type", ["ssh-ed25519", "ssh-rsa", "ecdsa-sha2-nistp256"])
def test_a_new_line_that_is_no_key_gets_a_warning(key_type):
    private_key = asyncssh.generate_private_key(key_type)
    key = private_key.export_public_key().decode().strip()
    faults = {
        f'# Bob\n\n{key}\r\nfrom="::1",command="a b" {key} bob@laptop\n': "",
        f"{key[:60]}\n{key[60:]}\n": "damaged",
        f"\ufeff{key}\n": "damaged",
        f"{key} bob@laptop{key}\n": "second key",
        key.split()[1]: "not a public key",
        private_key.export_private_key().decode(): "private key",
    }
    logins = NodeLogins.parse(Account("root", "0", "/root"), "", "")
    old = "old junk\n"
    for added, fault in faults.items():
        warning = logins.describe_unusable_key(
            PushedFile("/root/.ssh/authorized_keys", "root", 0o600, old + added), old
        )
        assert fault in warning and warning.startswith("line 2 ") == bool(fault), added


def test_a_wrapped_key_can_be_repaired():
    logins = NodeLogins.parse(Account("root", "0", "/root"), "", "")
    key = asyncssh.generate_private_key("ssh-ed25519").export_public_key().decode().strip()

    def explain(old, text):
        return logins.explain_lockout(PushedFile("/root/.ssh/authorized_keys", "root", 0o600, text), old)

    assert not explain(f"{key[:60]}\n{key[60:]}\n", key)
    assert "lacks the key" in explain(key, key + key)


def test_a_first_key_must_be_readable_too():
    logins = NodeLogins.parse(Account("root", "0", "/root"), "bob:x:1000:1000::/home/bob:/bin/sh", "")
    assert "--chown bob" in logins.explain_lockout(
        PushedFile("/home/bob/.ssh/authorized_keys", "root", 0o600, KEY), None
    )


@pytest.mark.parametrize(
    ("path", "old", "text", "is_risky"),
    [
        ("/root/.ssh/authorized_keys", KEY, KEY + OTHER, False),
        ("/root/.ssh/authorized_keys", KEY, f"no-port-fowarding {KEY}", True),
        ("/root/.ssh/authorized_keys", f"no-pty {KEY}", f"no-pty {KEY}{OTHER}", False),
        ("/root/.ssh/authorized_keys", "", KEY, True),
        ("/etc/hosts.deny", None, "ALL: ALL", True),
        ("/etc/pam.d/sshd", "a", "b", True),
        ("/etc/pam.d/sshd", "a", "a", False),
    ],
)
def test_changes_that_cannot_be_checked_are_risky(path, old, text, is_risky):
    logins = NodeLogins.parse(Account("root", "0", "/root"), "", "")
    assert logins.depend_on(path)
    assert bool(logins.describe_risk(PushedFile(path, "root", 0o600, text), old)) == is_risky


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("PermitRootLogin = no", True),
        ("Port 22\nMatch User x\nMatch all\nPort 2222", False),
        ("Match Group root\nForceCommand internal-sftp", True),
        ("AddressFamily inet6", True),
        ("AddressFamily inet\nMaxSessions 1", False),
        ("Port 2222", True),
        ("PubkeyAuthentication No", True),
        ("AuthorizedKeysFile .ssh/authorised_keys", True),
        ("AuthorizedKeysFile x /etc/ssh/keys/%u", False),
        ("AuthenticationMethods publickey,password", True),
        ("AuthenticationMethods publickey,publickey", False),
        ("ListenAddress 127.0.0.1\nListenAddress ::", True),
        ("ListenAddress 10.0.0.1:2222", True),
        ("ListenAddress [::1]:22\nListenAddress 10.0.0.1", False),
        ("ListenAddress 0.0.0.0:22", False),
        ("Match User a,root\nPubkeyAuthentication no", True),
        ("Match Group *,!root\nPubkeyAuthentication no", False),
        ("Match User root Address ::9\nDenyUsers *", False),
        ("PermitRootLogin no\nMatch User root\nPermitRootLogin yes", False),
        ("AllowGroups sudo", True),
        ("Port 22\nPort 2222\nAllowUsers r*@::1\nMatch User x\nDenyUsers *", False),
        ("Match User=root\nPubkeyAuthentication no", True),
        ("AllowUsers bob\nAllowUsers root", False),
        ("PubkeyAuthentication yes\nPubkeyAuthentication no", False),
        ("AuthenticationMethods publickey,password\nAuthenticationMethods publickey", True),
    ],
)
def test_sshd_settings_that_refuse_the_login(text, is_refused):
    login = OwnLogin(Account("root", "0", "/root"), ["root"], "22", "10.0.0.1")
    old_text = "AuthorizedKeysFile .ssh/authorized_keys /etc/ssh/keys/%u\nAuthenticationMethods publickey,publickey"
    assert ("shuts out root" in login.explain_lockout(old_text, text)) == is_refused


@pytest.mark.parametrize(
    ("old_text", "text", "reason"),
    [
        ("Port 2222", "", "`Port 22` shuts out ann"),
        (
            "Port 2222\nAuthorizedKeysFile /keys/%u",
            "Port 2222",
            "`AuthorizedKeysFile .ssh/authorized_keys` shuts out ann",
        ),
        ("PubkeyAuthentication no", "PubkeyAuthentication no\nX11Forwarding no", ""),
    ],
)
def test_only_changed_settings_count_including_removed_ones(old_text, text, reason):
    login = OwnLogin(Account("ann", "1000", "/home/ann"), ["ann"], "2222", "")
    assert login.explain_lockout(old_text, text) == reason
