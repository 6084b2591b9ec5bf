"""`users` with accounts from a real directory. Each verdict is compared with real logins, by key and by password.

node1 uses nslcd, node2 uses sssd, and node3 is the server.
"""

import asyncio
import json
import re
import subprocess

import asyncssh
import pytest

from gridtui.monitor.probes import parse_top, top_command, users
from tests.program import Program
from tests.ssh.openssh import keygen, public
from tests.waiting import until

from . import directory
from .directory import PASSWORD, format_account, format_group, format_sudo_rule, run, write

IMAGES = {12: directory.IMAGE}
pytestmark = pytest.mark.timeout(120)
NSLCD, SSSD, SERVER = "node1", "node2", "node3"

ODD_NAMES = ["jane doe", "EXAMPLE\\jane", "jane@example.org", "Upper", "jürgen", "big"]
UIDS = {name: 30000 + index for index, name in enumerate(ODD_NAMES)} | {"big": 4_000_000_000}
UIDS |= {"keyless": 30010, "expired": 30011, "barred": 30012, "homeless": 30013, "unseen": 30014, "twin": 30015}
UIDS |= {"ldap-key": 30016}
WITH_KEY = [*ODD_NAMES, "expired", "barred"]
LOCAL_ACCOUNTS = f"""
add() {{ name=$1; shift; useradd -m -s /bin/bash "$@" $name; }}
add_key() {{ install -d -o $1 -g $1 /home/$1/.ssh; install -o $1 -g $1 -m 600 /srv/key /home/$1/.ssh/authorized_keys; }}
add star -p '*'
add x -p x
add local
add locked
printf '%s\\n' local:{PASSWORD} locked:{PASSWORD} | chpasswd
passwd -l locked
useradd -m -s /bin/bash twin
for name in private shared linked rooted; do add $name; add_key $name; done
chmod g+w /home/private/.ssh/authorized_keys /home/shared/.ssh
usermod -aG shared local
mv /home/linked/.ssh/authorized_keys /home/linked/keys
ln -s ../keys /home/linked/.ssh/authorized_keys
chmod 777 /home/linked/.ssh
chown root: /home/rooted/.ssh/authorized_keys
groupadd lab-people
sed -i '/^lab-people:/s/$/homeless/' /etc/group
"""
SUDOERS = r"""
%domain\ admins ALL=(ALL) ALL
"jane@example.org" ALL=(ALL) NOPASSWD: ALL
EXAMPLE\\jane ALL=(root) /usr/bin/id
#4000000000 ALL=(ALL) NOPASSWD: ALL
star ALL=(ALL) NOPASSWD: ALL
x ALL=(ALL) NOPASSWD: ALL
private ALL=(ALL) NOPASSWD: ALL
%x ALL=(ALL) ALL
"""


def list_entries(lab):
    special = {
        "expired": {"shadowExpire": 19000},
        "barred": {"loginShell": "/usr/sbin/nologin"},
        "ldap-key": {"sshPublicKey": public(lab.key).strip()},
    }
    entries = [format_account(name, uid, **special.get(name, {})) for name, uid in UIDS.items()]
    return [
        *entries,
        format_group("domain admins", 20001, ["jane doe"]),
        format_group("ops@example.org", 20002, ["Upper"]),
    ]


@pytest.fixture(scope="module")
def people(lab):
    script = write("/srv/key", public(lab.key)) + LOCAL_ACCOUNTS + write("/etc/sudoers.d/site", SUDOERS)
    for name in ("keyless", "ldap-key", *WITH_KEY):
        script += f"install -d -o {UIDS[name]} -m 700 /home/{UIDS[name]} /home/{UIDS[name]}/.ssh\n"
    for name in WITH_KEY:
        script += f"install -o {UIDS[name]} -m 600 /srv/key /home/{UIDS[name]}/.ssh/authorized_keys\n"
    for node in (NSLCD, SSSD):
        run(lab, node, script)


@pytest.fixture
def site(lab, people, tmp_path):
    """The nodes with their usual settings."""
    directory.start_server(lab, SERVER, list_entries(lab))
    directory.use_nslcd(lab, NSLCD, SERVER)
    directory.use_sssd(lab, SSSD, SERVER)
    with Program(tmp_path) as program:
        site = Site(lab, program)
        for node in (NSLCD, SSSD):
            run(lab, node, "sed -i '/^account.*pam_access/d' /etc/pam.d/sshd")
            site.configure_sshd(node, "")
        yield site


class Site:
    def __init__(self, lab, program):
        self.lab = lab
        self.program = program
        self.inventory = lab.inventory

    def configure_sshd(self, node, text):
        # PAM's delay after a wrong password keeps many logins open.
        settings = write("/etc/ssh/sshd_config.d/site.conf", f"MaxStartups 50\n{text}")
        run(self.lab, node, f"{settings}systemctl reset-failed; systemctl restart ssh")

    def read(self, node, status=0):
        """Return the node's report, and its accounts by name."""
        done = self.program.run("-i", self.inventory, "users", "-w", node, "--json")
        assert done.status == status, done
        report = done.json["nodes"][0]
        return report, {account["name"]: account for account in report["accounts"]}

    def log_in(self, node, names):
        """Return the ways in which each account really gets a shell."""
        address = self.lab.node(node).address
        credentials = {
            "key": {"client_keys": [self.lab.key], "preferred_auth": "publickey"},
            "password": {"client_keys": None, "password": PASSWORD, "preferred_auth": "password"},
        }

        async def try_way(name, way):
            options = {"config": None, "known_hosts": str(self.lab.known_hosts), "agent_path": None}
            try:
                async with asyncssh.connect(address, username=name, **options, **credentials[way]) as connection:
                    return (await connection.run("echo inside")).stdout.endswith("inside\n")
            except asyncssh.PermissionDenied, asyncssh.ConnectionLost:  # PAM's refusal closes the connection
                return False

        async def try_account(name):
            return ", ".join([way for way in credentials if await try_way(name, way)])

        async def try_all():
            return await asyncio.gather(*map(try_account, names))

        return dict(zip(names, asyncio.run(try_all()), strict=True))

    def compare(self, node, expected):
        """`expected` has each account's verdict, a part of its text, and the ways in which it really logs in."""
        _, accounts = self.read(node)
        real_ways = self.log_in(node, list(expected))
        assert real_ways == {name: ways for name, (_, _, ways) in expected.items()}
        for name, (verdict, text, _) in expected.items():
            account = accounts[name]
            assert account["can_log_in"] is verdict and text in account["login"], account
            assert verdict in (None, bool(real_ways[name]))
        return accounts


BOTH = "key, password"
BOTH_METHODS = "AuthenticationMethods publickey,password"


@pytest.mark.parametrize(("node", "service"), [(NSLCD, "ldap"), (SSSD, "sss")])
def test_verdicts_agree_with_real_logins(site, node, service):
    expected = dict.fromkeys(ODD_NAMES, (True, "key, perhaps password", BOTH)) | {
        "keyless": (None, f"only {service} knows", "password"),
        "homeless": (None, f"only {service} knows", "password"),
        "barred": (False, "nologin, but it may still open tunnels", ""),
        # By default, sssd ignores shadowExpire.
        "expired": (False, "expired on 2022-01-08", "") if node == NSLCD else (True, "key", BOTH),
        "twin": (None, f"a password from {service} may open", "password"),
        "local": (True, "password", "password"),
        "star": (False, "no key or password", ""),
        "x": (False, "no key or password", ""),
        "locked": (False, "no key or password", ""),
        "private": (True, "key", "key"),
        "shared": (False, "others can write to /home/shared/.ssh", ""),
        "linked": (True, "key", "key"),
        "rooted": (None, "no right to read", ""),
    }
    accounts = site.compare(node, expected)
    assert accounts["jane doe"]["groups"] == ["domain users", "domain admins"]
    assert accounts["big"]["uid"] == 4_000_000_000
    assert (accounts["big"]["directory"], accounts["twin"]["directory"]) == (service, "")

    rights = {name: account["sudo"] for name, account in accounts.items() if account["sudo"] != "no"}
    without_password = dict.fromkeys(["lab", "jane@example.org", "big", "star", "private"], "nopasswd")
    assert rights == {"root": "root", "jane doe": "yes", "x": "yes", "EXAMPLE\\jane": "some"} | without_password

    _, accounts = site.read(node)
    assert all(accounts[name]["last_login"] for name in ODD_NAMES)


def test_sshds_lists_and_match_blocks(site):
    site.configure_sshd(
        NSLCD,
        """
        AllowUsers lab "jane doe" jane@example.org Upper upper EXAMPLE?jane j??rgen big keyless
        AllowGroups lab "domain users"
        DenyGroups ops@example.org
        Match Group "domain admins"
            PubkeyAuthentication no
        Match User b?g
            PasswordAuthentication no
        Match User keyless
            PasswordAuthentication no
        """,
    )
    expected = {
        "jane doe": (None, "only ldap knows", "password"),
        "jane@example.org": (False, 'AllowUsers (lab "jane doe" ', ""),
        "Upper": (False, "DenyGroups", ""),
        "EXAMPLE\\jane": (True, "key", BOTH),
        "jürgen": (True, "key", BOTH),
        "big": (True, "key", "key"),
        "keyless": (False, "sshd takes no password", ""),
    }
    site.compare(NSLCD, expected)

    site.configure_sshd(NSLCD, "PasswordAuthentication no\nMatch Address 192.0.2.0/24\nPasswordAuthentication yes")
    site.compare(NSLCD, {"keyless": (None, "other rules for some addresses", ""), "star": (False, "no key", "")})
    site.configure_sshd(NSLCD, "Match Address 198.18.0.0/15\nPasswordAuthentication no")
    site.compare(NSLCD, {"local": (None, "sshd takes no password", "")})


@pytest.mark.parametrize(
    ("edit", "verdict"),
    [
        ("echo DenyUsers local >>site.conf", None),
        ("echo DenyUsers local >old; touch -d 2020-01-01 old; mv old site.conf", None),
        ("rm site.conf", True),
    ],
)
def test_an_edit_that_sshd_has_not_loaded(site, edit, verdict):
    run(site.lab, NSLCD, f"cd /etc/ssh/sshd_config.d; {edit}")
    site.compare(NSLCD, {"local": (verdict, "", "password")})
    assert "has changed since sshd read it" in site.read(NSLCD)[0]["notes"][0]
    plan = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", NSLCD, "--dry-run")
    assert "that sshd has not loaded yet" in plan.stdout + plan.stderr

    run(site.lab, NSLCD, "systemctl reload ssh; sleep 1")
    report, accounts = site.read(NSLCD)
    assert report["notes"] == []
    assert accounts["local"]["can_log_in"] is bool(site.log_in(NSLCD, ["local"])["local"])


def test_an_empty_password(site):
    run(site.lab, NSLCD, "useradd -m -s /bin/bash -p '' guest")
    refused = site.read(NSLCD)[1]["guest"]
    site.configure_sshd(NSLCD, "PermitEmptyPasswords yes")
    permitted = site.read(NSLCD)[1]["guest"]
    ways = site.log_in(NSLCD, ["guest"])
    run(site.lab, NSLCD, "userdel -f guest")
    assert refused["can_log_in"] is False
    assert permitted["can_log_in"] is None and ways["guest"]


def test_sudo_of_a_second_account_with_a_uid_is_unknown(site):
    run(site.lab, NSLCD, "useradd -o -u $(id -u star) -s /bin/bash comet")
    _, accounts = site.read(NSLCD)
    run(site.lab, NSLCD, "userdel -f comet")
    assert (accounts["star"]["sudo"], accounts["comet"]["sudo"]) == ("nopasswd", None)


def test_pam_access(site):
    rules = "-:Upper:LOCAL\n+:big:192.0.2.0/24\n-:ALL,EXCEPT,lab,(domain admins),Upper:ALL"
    script = write("/etc/security/access.conf", rules)
    run(site.lab, NSLCD, script + "sed -i '1i account required pam_access.so listsep=,' /etc/pam.d/sshd")
    expected = {
        "jane doe": (True, "key", BOTH),
        "Upper": (True, "key", BOTH),
        "big": (None, "key, perhaps password, if pam_access permits it", ""),
        "jürgen": (False, "pam_access refuses it", ""),
        "keyless": (False, "pam_access refuses it", ""),
        "local": (False, "pam_access refuses it", ""),
    }
    site.compare(NSLCD, expected)


def test_sssds_rules_for_access_keys_and_sudo(site):
    directory.start_server(site.lab, SERVER, [*list_entries(site.lab), format_sudo_rule("keyless", "ALL")])
    allowed = {"simple_allow_groups": "domain admins", "simple_allow_users": "ldap-key, big"}
    directory.use_sssd(site.lab, SSSD, SERVER, {"access_provider": "simple", "simple_deny_users": "big", **allowed})
    command = "AuthorizedKeysCommand /usr/bin/sss_ssh_authorizedkeys\nAuthorizedKeysCommandUser nobody"
    site.configure_sshd(SSSD, f"PasswordAuthentication no\n{command}")
    expected = {
        "jane doe": (True, "key", "key"),
        "Upper": (None, "key, if it is in sssd's simple_allow_groups (domain admins)", ""),
        "big": (False, "simple_deny_users", ""),
        "ldap-key": (None, "keys from a command", "key"),
        "private": (True, "key", "key"),
    }
    site.compare(SSSD, expected)
    until(lambda: "may run" in run(site.lab, SSSD, "sudo -l -U keyless || true"))
    _, accounts = site.read(SSSD)
    assert (accounts["keyless"]["sudo"], accounts["Upper"]["sudo"]) == ("yes", "no")

    by_filter = {"access_provider": "ldap", "ldap_access_filter": "(uid=Upper)"}
    directory.use_sssd(site.lab, SSSD, SERVER, by_filter)
    site.compare(SSSD, {"Upper": (None, "key, if sss permits it", "key"), "big": (None, "if sss permits", "")})


def test_a_directory_that_lists_no_accounts_or_only_some(site):
    report, accounts = site.read(NSLCD)
    assert "unseen" in accounts and not report["notes"]

    report, accounts = site.read(SSSD)
    assert "unseen" not in accounts and "sss does not list its accounts" in report["notes"][0]
    assert "sssd answers from its cache" in report["notes"][1]
    site.inventory = site.program.inventory(f"{site.lab.inventory.read_text()}    gridtui_users: [{{name: unseen}}]\n")
    assert "unseen" in site.read(SSSD)[1]

    directory.start_server(site.lab, SERVER, list_entries(site.lab), size_limit="3")
    report, accounts = site.read(NSLCD)
    assert "keyless" in accounts and "lists only some" in report["notes"][0]


def test_a_list_that_ends_at_the_usual_size_limit(site):
    many = [format_account(f"many{number}", 40000 + number) for number in range(500)]
    directory.start_server(site.lab, SERVER, [*list_entries(site.lab), *many], size_limit="500")
    report, accounts = site.read(NSLCD)
    assert "many499" not in accounts and "lists only some" in report["notes"][0]


def test_a_directory_that_hangs_or_is_down(site):
    # PAM asks the directory about every ordinary login, which then hangs too.
    site.inventory = site.program.inventory(site.lab.inventory_as("root"))
    site.configure_sshd(NSLCD, 'AllowGroups root "domain users"')
    assert site.log_in(NSLCD, ["jane doe"]) == {"jane doe": BOTH}
    site.read(SSSD)

    run(site.lab, SERVER, "systemctl kill -s STOP directory")
    try:
        report, accounts = site.read(NSLCD, status=1)
    finally:
        run(site.lab, SERVER, "systemctl kill -s CONT directory; systemctl stop directory")
    # nslcd gives up on a new connection, but waits for ever on one that it already has.
    assert report["status"] == "partial" and re.search("ldap (is down|does not answer in time)", report["error"])
    assert "jane doe" in report["error"]
    assert accounts[str(UIDS["keyless"])]["can_log_in"] is None  # the name of the home
    assert accounts["private"]["can_log_in"] is None  # it may be in one of the directory's groups

    run(site.lab, NSLCD, "systemctl stop nslcd")
    assert "ldap is down" in site.read(NSLCD, status=1)[0]["error"]

    report, accounts = site.read(SSSD, status=1)
    assert "sss cannot reach its server" in report["error"]
    assert accounts["jane doe"]["can_log_in"] and accounts["star"]["can_log_in"] is None


def test_a_leavers_key_leaves_the_accounts_that_sssd_does_not_list(site, tmp_path):
    key = public(keygen(tmp_path / "leaver")).strip()
    file = f"/home/{UIDS['Upper']}/.ssh/authorized_keys"
    run(site.lab, SSSD, f"echo '{key}' >>{file}")
    people = json.dumps({"gridtui_users": [{"name": "john roe", "state": "absent", "keys": [key]}]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", SSSD, "-e", people)
    assert done.status == 0 and "john roe: revoke the key in Upper" in done.stdout + done.stderr, done
    assert len(site.read(SSSD)[1]["Upper"]["keys"]) == 1
    assert run(site.lab, SSSD, "cut -d ' ' -f 2- /var/lib/gridtui/leavers-keys") == "john_roe\n"


def test_a_leavers_key_leaves_a_home_elsewhere(site, tmp_path):
    uid = 30020
    account = format_account("far", uid, homeDirectory="/srv/far")
    directory.start_server(site.lab, SERVER, [*list_entries(site.lab), account])
    key = public(keygen(tmp_path / "leaver")).strip()
    script = f"install -d -o {uid} /srv/far /srv/far/.ssh\n" + write("/srv/far/.ssh/authorized_keys", key)
    run(site.lab, SSSD, script + f"chown {uid} /srv/far/.ssh/authorized_keys")
    assert site.log_in(SSSD, ["far"]) == {"far": "password"}
    people = json.dumps({"gridtui_users": [{"name": "carl", "state": "absent", "keys": [key]}]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", SSSD, "-e", people)
    assert "carl: revoke the key in far" in done.stdout + done.stderr, done
    assert "sss does not list all its accounts" in done.stdout + done.stderr


def test_odd_spellings_of_a_key_and_a_block_for_a_port(site, tmp_path):
    leaver = tmp_path / "leaver"
    subprocess.run(["ssh-keygen", "-q", "-t", "rsa", "-N", "", "-f", leaver], check=True)
    key = public(leaver).strip()
    lines = [key.replace("ssh-rsa", "rsa-sha2-256"), f"{key[:48]}\r{key[48:]}"]
    path = "/home/star/.ssh/authorized_keys"
    run(site.lab, NSLCD, "mkdir /home/star/.ssh\n" + write(path, lines[0]))
    site.configure_sshd(NSLCD, "Match LocalPort 2222\nX11Forwarding no")
    assert site.read(NSLCD)[1]["star"]["login"] == "key"

    run(site.lab, NSLCD, write(path, "\n".join(lines)))
    people = json.dumps({"gridtui_users": [{"name": "carl", "state": "absent", "keys": [key]}]})
    playbook = ("-i", site.inventory, "playbook", "run", "-w", NSLCD)
    revoked = site.program.run(*playbook, "users", "-e", people)
    planned = site.program.run(*playbook, "ssh", "--dry-run")
    revoked_count = run(site.lab, NSLCD, f"grep -c '^# Revoked' {path} || true; rm -r /home/star/.ssh")
    assert int(revoked_count) == 2, revoked
    assert planned.status == 0 and "cannot tell" not in planned.stdout + planned.stderr, planned


def test_a_deleted_account_does_not_come_back_as_a_local_one(site):
    directory.start_server(site.lab, SERVER, [format_account("dora", 30030)])
    run(site.lab, NSLCD, "install -d -o 30030 /home/30030")
    assert site.log_in(NSLCD, ["dora"]) == {"dora": "password"}
    directory.start_server(site.lab, SERVER, list_entries(site.lab))
    directory.use_nslcd(site.lab, NSLCD, SERVER)
    run(site.lab, NSLCD, "rm -r /home/30030")
    people = json.dumps({"gridtui_users": [{"name": "dora", "sudo": "nopasswd"}]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", NSLCD, "-e", people)
    assert done.status == 1 and "the directory may have had an account" in done.stdout + done.stderr, done


def test_what_is_left_of_leavers(site):
    def lock(name):
        people = json.dumps({"gridtui_users": [{"name": name, "state": "locked"}]})
        done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", SSSD, "-e", people)
        return done.status, done.stdout + done.stderr

    status, printed = lock("twin")
    assert status == 1 and "twin: may still log in with the directory's account" in printed
    twin = site.read(SSSD)[1]["twin"]
    assert (twin["can_log_in"], twin["login"]) == (None, "locked, but sss has an account of that name too")
    run(site.lab, SSSD, "usermod -e '' twin")

    status, printed = lock("upper")
    assert status == 1 and "the account is called Upper here" in printed

    script = """
    install -d -o 39000 /home/gone /home/gone/.ssh
    ssh-keygen -q -t ed25519 -N '' -f /root/gone
    install -o 39000 /root/gone.pub /home/gone/.ssh/authorized_keys
    cat /root/gone.pub >>/home/private/.ssh/authorized_keys
    systemd-run -q setpriv --reuid 39000 sleep 600
    """
    run(site.lab, SSSD, script)
    _, printed = lock("gone")
    assert "gone: a key of that account also opens private" in printed and "pkill -u 39000" in printed


def test_a_locked_account_with_a_twin_in_nslcd(site):
    people = json.dumps({"gridtui_users": [{"name": "twin", "state": "locked"}]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", NSLCD, "-e", people)
    assert done.status == 1 and "twin: may still log in with the directory's" in done.stdout + done.stderr, done
    site.compare(NSLCD, {"twin": (False, "locked", "")})
    assert site.log_in(NSLCD, ["TWIN"]) == {"TWIN": ""}

    directory.use_nslcd(site.lab, NSLCD, SERVER, "ignorecase yes")
    site.compare(NSLCD, {"twin": (None, "but ldap has an account of that name too", "")})
    assert site.log_in(NSLCD, ["TWIN"]) == {"TWIN": "password"}
    run(site.lab, NSLCD, "usermod -e '' twin")


def test_shadow_entries_that_only_pam_reads(site):
    aged = format_account("aged", 30022, shadowLastChange=100, shadowMax=10, shadowInactive=5)
    directory.start_server(site.lab, SERVER, [*list_entries(site.lab), aged])
    script = "install -d -o 30022 /home/30022 /home/30022/.ssh\n"
    run(site.lab, NSLCD, script + "install -o 30022 /srv/key /home/30022/.ssh/authorized_keys")
    site.compare(NSLCD, {"aged": (False, "expired too long ago", "")})

    run(site.lab, NSLCD, "sed -i 's/^shadow:.*/shadow: files/' /etc/nsswitch.conf; systemctl restart nslcd")
    site.compare(NSLCD, {"aged": (True, "key", "key"), "expired": (False, "expired on", "")})
    site.inventory = site.program.inventory(site.lab.inventory_as("root"))  # without PAM, `lab` counts as locked
    site.configure_sshd(NSLCD, "UsePAM no")
    site.compare(NSLCD, {"expired": (True, "key", "key")})


@pytest.mark.parametrize("node", [NSLCD, SSSD])
def test_the_playbook_does_not_take_an_outage_for_an_unknown_name(site, node):
    site.inventory = site.program.inventory(site.lab.inventory_as("root"))
    run(site.lab, SERVER, "systemctl stop directory")
    people = [{"name": "unseen"}, {"name": "ldap-key", "state": "locked"}, {"name": "local", "groups": ["ops"]}]
    variables = json.dumps({"gridtui_users": people})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", node, "-e", variables)
    assert done.status == 1
    for refusal in ("unseen: not created", "ldap-key: may still have access", "the group ops is not created"):
        assert f"{refusal}, because the directory" in done.stdout + done.stderr, done
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", node, "-e", "ssh_group=ops")
    assert done.status == 1 and "does not answer; repeat when it is back" in done.stdout + done.stderr, done
    assert run(site.lab, node, "grep -h -e ^unseen: -e ^ops: /etc/passwd /etc/group || true") == ""


@pytest.mark.parametrize(("node", "service"), [(NSLCD, "ldap"), (SSSD, "sss")])
def test_a_directory_behind_compat(site, node, service):
    site.inventory = site.program.inventory(site.lab.inventory_as("root"))
    script = f"""
    sed -i 's/^passwd:.*/passwd: compat/' /etc/nsswitch.conf
    echo 'passwd_compat: {service}' >>/etc/nsswitch.conf
    echo +:::::: >>/etc/passwd
    """
    run(site.lab, node, script)
    try:
        _, accounts = site.read(node)
        assert accounts["jane doe"]["directory"] == "compat"
        if node == SSSD:
            people = json.dumps({"gridtui_users": [{"name": "twin", "state": "locked"}]})
            done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", node, "-e", people)
            assert done.status == 1 and "the directory's account twin@lab" in done.stdout + done.stderr, done
            assert site.read(node)[1]["twin"]["can_log_in"] is None
        run(site.lab, SERVER, "systemctl stop directory")
        assert site.read(node, status=1)[0]["error"].startswith("the directory compat")
    finally:
        run(site.lab, node, "sed -i '/^+/d; /^passwd_compat/d' /etc/passwd /etc/nsswitch.conf; usermod -e '' twin")


def test_the_plan_of_ssh_names_the_accounts_of_the_directory(site):
    def plan(node, *options):
        done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", node, "--dry-run", *options)
        return done.stdout + done.stderr

    uid = 30021
    account = format_account("remote", uid, homeDirectory="/srv/remote")
    directory.start_server(site.lab, SERVER, [*list_entries(site.lab), account, format_group("crew", 20005)])
    script = f"install -d -o {uid} /srv/remote /srv/remote/.ssh\n"
    script += f"install -o {uid} /srv/key /srv/remote/.ssh/authorized_keys"
    for node in (NSLCD, SSSD):
        run(site.lab, node, script)

    printed = plan(NSLCD, "-e", "ssh_group=crew")
    assert "to crew: it is not a local group" in printed, printed
    assert re.search(r"locks out .*jane doe.* remote.* \(not in the group", printed), printed
    assert "not named here" not in printed
    assert "may lock out homeless, keyless, ldap-key, twin, unseen (perhaps a password" in printed

    assert site.log_in(SSSD, ["remote"]) == {"remote": BOTH}
    printed = plan(SSSD)
    assert re.search(r"locks out .* remote.* \(not in the group", printed), printed
    assert "not named here, because sss does not list all its accounts" in printed


@pytest.mark.parametrize(
    ("rules", "name"),
    [
        ("PasswordAuthentication no\nMatch User local\nPasswordAuthentication yes", "local"),
        ("Match User unseen\nForceCommand internal-sftp", "unseen"),
        ("TrustedUserCAKeys /srv/key", "star"),
    ],
)
def test_the_plan_of_ssh_names_people_without_a_key_in_a_file(site, rules, name):
    directory.start_server(site.lab, SERVER, [format_account("unseen", 30014, loginShell="/usr/sbin/nologin")])
    site.configure_sshd(NSLCD, rules)
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", NSLCD, "--dry-run")
    assert re.search(rf"locks out .*\b{name}\b.* \(not in the group", done.stdout + done.stderr), done


def test_ssh_names_the_directorys_members_of_its_group(site):
    run(site.lab, SSSD, "groupadd ssh-login; gpasswd -a Upper ssh-login")
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", SSSD, "--dry-run")
    run(site.lab, SSSD, "groupdel ssh-login")
    assert "Upper is not in ssh_users, but the group ssh-login still allows" in done.stdout + done.stderr, done


def test_ssh_says_whom_it_does_not_add_to_its_group(site):
    people = [{"name": "jane doe", "state": "locked"}, {"name": "local"}]
    variables = json.dumps({"ssh_users": ["jane doe", "typo", "keyless@lab", "grid"], "gridtui_users": people})
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", SSSD, "--dry-run", "-e", variables)
    assert re.findall(r"(\S.*) is not added to ssh-login, because (.*)", done.stdout + done.stderr)[:3] == [
        ("jane doe", "that is a leaver; fix: remove the name from ssh_users"),
        ("typo", "there is no such account here"),
        ("keyless@lab", "the account is called keyless here"),
    ], done


def test_ssh_knows_the_leavers_of_other_nodes_and_their_other_spellings(site):
    leavers = json.dumps([{"name": name, "state": "locked"} for name in ("BIG", "keyless@lab", "jane doe")])
    inventory = f"{site.inventory.read_text()}one:\n  hosts: {{{NSLCD}: }}\n  vars: {{gridtui_users: {leavers}}}\n"
    variables = {"ssh_users": ["big", "keyless", "Upper"], "ssh_settings": {"AllowGroups": '"domain admins"'}}
    words = ("playbook", "run", "ssh", "-w", SSSD, "--dry-run", "-e", json.dumps(variables))
    done = site.program.run("-i", site.program.inventory(inventory), *words)
    assert "new in the group ssh-login: Upper, lab\n" in done.stdout + done.stderr, done
    assert "jane doe has left, but the group domain admins allows a login" in done.stdout + done.stderr, done


@pytest.mark.timeout(240)
def test_a_second_run_of_ssh_lets_nobody_in_unannounced(site):
    def play(*words):
        done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", NSLCD, *words, timeout=120)
        assert done.status == 0, done
        return done.stdout + done.stderr

    play()
    site.configure_sshd(NSLCD, "DenyUsers Upper")
    play()
    ways = site.log_in(NSLCD, ["Upper", "big"])
    plan = play("--dry-run", "-e", '{"ssh_users": ["grid", "big"]}')
    play("--undo")
    assert ways == {"Upper": "", "big": ""}
    assert "new in the group ssh-login: big" in plan and "1 ok" not in plan, plan


def test_a_local_group_that_hides_those_of_the_directory(site):
    script = "echo 'initgroups: files ldap' >>/etc/nsswitch.conf; gpasswd -a 'jane doe' video"
    run(site.lab, NSLCD, script)
    real_rights = run(site.lab, NSLCD, "sudo -l -U 'jane doe' || true")
    _, accounts = site.read(NSLCD)
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", NSLCD)
    run(site.lab, NSLCD, "sed -i /^initgroups/d /etc/nsswitch.conf; gpasswd -d 'jane doe' video")
    assert "not allowed" in real_rights and accounts["jane doe"]["sudo"] == "no"
    assert accounts["jane doe"]["groups"] == ["domain users", "video"]
    assert "ops@example.org" in accounts["Upper"]["groups"]
    assert done.status == 1 and "would lose their groups from the directory" in done.stdout + done.stderr, done


def test_an_account_without_a_password_does_not_age(site):
    run(site.lab, NSLCD, "sed -i 's/^PASS_MAX_DAYS.*/PASS_MAX_DAYS 60/' /etc/login.defs")
    people = json.dumps({"gridtui_users": [{"name": "keyed", "keys": [public(site.lab.key).strip()]}]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", NSLCD, "-e", people)
    run(site.lab, NSLCD, "chage -d 2020-01-01 keyed")
    assert site.log_in(NSLCD, ["keyed"]) == {"keyed": "key"}, done
    run(site.lab, NSLCD, "userdel -f keyed")


def test_the_plan_of_ssh_names_the_people_whose_key_is_not_enough(site):
    site.configure_sshd(NSLCD, "Match User Upper\nPubkeyAuthentication no\nMatch User big\n" + BOTH_METHODS)
    key_file = f"/home/{UIDS['jane doe']}/.ssh/authorized_keys"
    run(site.lab, NSLCD, f"chgrp 'domain users' {key_file}; chmod 664 {key_file}")
    unreadable = f"/home/{UIDS['jürgen']}/.ssh/authorized_keys"
    run(site.lab, NSLCD, f"chown root: {unreadable}")
    site.compare(
        NSLCD,
        {
            "jane doe": (None, "only ldap knows", "password"),
            "Upper": (None, "only ldap knows", "password"),
            "big": (None, "AuthenticationMethods publickey,password", ""),
            "jürgen": (None, "no right to read", "password"),
        },
    )
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", NSLCD, "--dry-run")
    run(site.lab, NSLCD, f"chmod 600 {key_file}; chown {UIDS['jürgen']} {unreadable}")
    assert "may lock out Upper, big, jane doe, jürgen (a key that may not be enough" in done.stdout + done.stderr, done


def test_keys_that_give_no_ordinary_login(site):
    options = {"jane doe": 'FROM="192.0.2.1"', "Upper": 'command="echo \\"a,b\\""', "big": "cert-authority"}
    options["jürgen"] = 'environment="A=,from=",restrict,pty'
    key = public(site.lab.key).strip()
    files = {name: f"/home/{UIDS[name]}/.ssh/authorized_keys" for name in options}
    run(site.lab, NSLCD, "".join(write(files[name], f"{options[name]} {key}") for name in options))
    run(site.lab, NSLCD, "ssh-keygen -qk -f /etc/ssh/empty.krl")
    rules = "Match User private\nRevokedKeys /srv/key\nMatch User linked\nRevokedKeys /etc/ssh/empty.krl"
    site.configure_sshd(NSLCD, rules)
    expected = {
        "jane doe": (True, "key from some addresses", "password"),
        "Upper": (True, "key for a fixed command", "password"),
        "big": (None, "certificates of an authority", "password"),
        "jürgen": (True, "key, perhaps password", BOTH),
        "private": (False, "its keys are revoked", ""),
        "linked": (None, "may be in sshd's RevokedKeys", "key"),
    }
    site.compare(NSLCD, expected)
    done = site.program.run("-i", site.inventory, "playbook", "run", "ssh", "-w", NSLCD, "--dry-run")
    run(site.lab, NSLCD, "".join(write(file, key) for file in files.values()))
    assert "may lock out Upper, big, jane doe (a key that may not be enough" in done.stdout + done.stderr, done


def test_a_leaver_whom_sssd_knows_only_with_a_domain(site):
    directory.use_sssd(site.lab, SSSD, SERVER, {"use_fully_qualified_names": "True"})
    people = json.dumps({"gridtui_users": [{"name": name, "state": "locked"} for name in ("twin", "unseen")]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", SSSD, "-e", people)
    printed = done.stdout + done.stderr
    assert done.status == 1 and "twin: may still log in with the directory's account twin@lab" in printed, done
    assert "unseen: not locked, because the account is called unseen@lab" in printed
    expected = {
        "twin": (None, "locked, but sss has an account of that name too", ""),
        "twin@lab": (None, "only sss knows", "password"),
    }
    site.compare(SSSD, expected)
    run(site.lab, SSSD, "usermod -e '' twin")


def test_the_playbook_changes_no_group_of_the_directory(site):
    groups = [format_group("staff-ldap", 20003, ["member"]), format_group("admin", 20004, ["leaver"])]
    groups.append(format_group("crew@example.org", 20005, ["member"]))
    directory.start_server(site.lab, SERVER, [*list_entries(site.lab), *groups])
    run(site.lab, NSLCD, "useradd -m leaver")
    site.configure_sshd(NSLCD, "AllowGroups lab crew@example.org")
    people = [{"name": name, "groups": ["staff-ldap video"]} for name in ("outsider", "member")]
    people.append({"name": "guest", "groups": ["domain users"]})
    variables = json.dumps({"gridtui_users": [*people, {"name": "leaver", "state": "locked"}]})
    done = site.program.run("-i", site.inventory, "playbook", "run", "users", "-w", NSLCD, "-e", variables)
    printed = done.stdout + done.stderr
    assert done.status == 1 and "outsider: not created, because the group staff-ldap is not a local" in printed, done
    assert "guest: not created, because the group domain users is not a local" in printed
    assert "gpasswd" not in printed and "leaver: lock" in printed and "member: cannot log in" not in printed
    assert run(site.lab, NSLCD, "grep -o -e ^outsider: -e ^member: /etc/passwd") == "member:\n"


def test_posture_names_a_root_in_the_directory(site):
    def scan(node):
        report = site.program.run("-i", site.inventory, "posture", "-w", node, "--json").json["nodes"][0]
        findings = {finding["id"]: finding["seen"] for finding in report["findings"]}
        unknowns = {unknown["id"]: unknown["why"] for unknown in report["unknown"]}
        return (findings | unknowns).get("accounts-uid0")

    site.inventory = site.program.inventory(site.lab.inventory_as("root"))
    assert scan(NSLCD) is None
    second_root = format_account("admin0", 0).replace("dn: uidNumber=0", "dn: uid=admin0")
    directory.start_server(site.lab, SERVER, [format_account("toor", 0), second_root])
    assert scan(NSLCD) == "toor (from ldap), admin0 (from ldap)"
    # The scan does not ask sssd, which ignores such an account.
    assert run(site.lab, SSSD, "getent -s sss passwd toor 0 || true") == ""

    run(site.lab, SERVER, "systemctl stop directory")
    assert scan(NSLCD) == "the directory ldap does not answer"


async def test_a_login_with_a_space_in_its_name(site):
    """What shows an owner has the whole name, and such a login can work."""
    lab = site.lab
    address = lab.node(NSLCD).address
    options = {"config": None, "known_hosts": str(lab.known_hosts), "agent_path": None, "client_keys": [lab.key]}
    async with asyncssh.connect(address, username="jane doe", **options) as connection:
        terminal = await connection.create_process("echo $$; exec sleep 600", term_type="xterm")
        pid = int(await terminal.stdout.readline())

        who = (await connection.run("echo utmp yes; who", encoding=None)).stdout
        assert [session.user for session in users.parse(who, b"", b"")] == ["jane doe"]
        top = (await connection.run(top_command(), encoding=None)).stdout
        process = next(process for process in parse_top(top, 500) if process.pid == pid)
        assert (process.user, process.ours) == ("jane doe", True)
        assert site.read(NSLCD)[1]["jane doe"]["is_online"]

    inventory = site.program.inventory(lab.inventory_as("jane doe") + "    gridtui_job_user: jane doe\n")
    for words in (["exec", "-w", NSLCD, "--", "id", "-un"], ["run", "-w", NSLCD, "--", "id", "-un"]):
        done = site.program.run("-i", inventory, *words)
        assert done.status == 0 and "jane doe" in done.stdout, done
