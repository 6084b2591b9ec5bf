"""`gridtui uninstall` on a hardened node whose sudo asks for a password.

The tests of this module build on each other.
"""

import json
import signal
import subprocess

import pytest

from tests.waiting import until

from ..program import Program
from .chores import PASSWORD, sh

pytestmark = [pytest.mark.invariant, pytest.mark.timeout(200)]

_SUDO_RULE = "lab ALL=(ALL) ALL, NOPASSWD: /usr/bin/true"
_DESCRIBE = """
find /etc /home /usr/local /usr/libexec /dev/shm -xdev
find /var/lib -path "*gridtui*"
getent passwd
getent group
dpkg-query -W -f '${db:Status-Abbrev} ${Package}\\n'
cat /home/*/.ssh/authorized_keys
sshd -T
"""
# What an administrator may do in the meantime. `updates` has brought xz-utils and perl.
_ADOPT = """
echo '# mine' | tee -a /etc/chrony/chrony.conf /etc/chrony/sources.d/own.sources /etc/sysctl.d/90-gridtui-base.conf
touch -r /var/lib/gridtui/record/base/files /etc/sysctl.d/90-gridtui-base.conf
echo 'AllowGroups ssh-login root sudo' >/etc/ssh/sshd_config.d/50-site.conf
apt-get -qq install xz-utils liberror-perl
"""
_USE_OUR_FILES = """
echo 'include /etc/sysctl.d/90-gridtui-base.conf' >/etc/own.conf
echo 'net.ipv4.conf.all.send_redirects = 0' >/etc/sysctl.d/99-site.conf
install -d -g ssh-login /srv/shared
"""


class Site:
    def __init__(self, lab, program):
        self.lab = lab
        self.program = program
        self.before = set()

    def start(self, *words, sudo=True):
        options = ("--become-password-fd", "0") if sudo else ()
        password = self.program.folder / "password"
        password.write_text(PASSWORD)
        with password.open() as stdin:
            sources = "-i", self.lab.inventory, "-i", self.program.folder / "variables.yaml"
            return self.program.start(*sources, *words, *options, stdin=stdin, cwd=self.program.home)

    def run(self, *words, sudo=True, status=0):
        done = self.start(*words, sudo=sudo).wait()
        assert done.status == status, done
        return done

    def describe(self):
        return set(sh(self.lab, "node1", _DESCRIBE).splitlines())


def create_key(path):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", path], check=True)
    return path.with_name(f"{path.name}.pub").read_text().strip()


@pytest.fixture(scope="module")
def site(lab, tmp_path_factory):
    with Program(tmp_path_factory.mktemp("uninstall")) as program:
        site = Site(lab, program)
        own_key = sh(lab, "node1", "cat /home/lab/.ssh/authorized_keys").strip()
        sh(lab, "node1", f"echo lab:{PASSWORD} | chpasswd; echo '{_SUDO_RULE}' >/etc/sudoers.d/lab")
        sh(lab, "node1", "userdel -r grid")
        variables = {
            "gridtui_job_user": "grid",
            "base_authorized_keys": [own_key],
            "gridtui_users": [{"name": "ada", "keys": [create_key(program.folder / "ada")]}],
            "ssh_state": "present",  # it would turn an undo into a normal run
        }
        (program.folder / "variables.yaml").write_text(json.dumps({"all": {"vars": variables}}))
        site.run("playbook", "run", "users", "-w", "node1", "--yes")
        site.run("clean", "node1", sudo=False)
        site.before = site.describe()
        site.run("playbook", "run", "base", "ssh", "updates", "-w", "node1", "--yes")
        yield site


def test_it_refuses_while_a_result_is_not_fetched(site):
    site.run("job", "submit", "-w", "node1", "--wait", "--", "echo 42 >answer", sudo=False)
    assert "gridtui job fetch 1" in site.run("uninstall", "node1", "--yes", status=1).stdout
    assert "/etc/ssh/sshd_config.d/00-gridtui.conf" in site.describe()
    site.run("job", "fetch", "1", sudo=False)
    assert (site.program.home / "job-1/answer").read_text() == "42\n"


def test_it_refuses_while_a_result_is_in_another_account(site):
    site.run("job", "submit", "-w", "node1", "--user", "root", "--wait", "--", "echo 43 >answer", sudo=False)
    assert "a job has left files in /root/" in site.run("uninstall", "node1", "--yes", status=1).stdout
    site.run("job", "fetch", "2", sudo=False)
    site.run("uninstall", "node1", "--dry-run")
    sh(site.lab, "node1", "rm -r /root/.local/state/gridtui")


def test_it_refuses_while_a_job_waits_or_someone_works_in_the_account(site):
    site.run("job", "submit", "-w", "node1", "--", "true", sudo=False)
    assert "job 3 waits" in site.run("uninstall", "node1", "--yes", status=1).stdout
    site.run("job", "cancel", "3", sudo=False)
    sh(site.lab, "node1", "systemd-run --unit=work --uid=grid sleep 9999")
    try:
        assert "in use: grid runs sleep" in site.run("uninstall", "node1", "--dry-run", status=1).stdout
    finally:
        sh(site.lab, "node1", "systemctl stop work")


def test_it_refuses_before_any_change_while_the_account_is_logged_in(site):
    command = ["ssh", "-F", site.lab.ssh_config, "-l", "grid", "node1", "exec sh -s gridtui-logs"]  # as a dashboard has
    login = subprocess.Popen(command, stdin=subprocess.PIPE)
    try:
        until(lambda: sh(site.lab, "node1", "pgrep -u grid sshd || :"))
        assert "grid is logged in" in site.run("uninstall", "node1", "--dry-run", status=1).stdout
    finally:
        login.communicate()


def test_it_refuses_before_any_change_if_the_undo_would_close_our_port(site):
    rule = "/etc/ssh/sshd_config.d/00-gridtui.conf"
    other_port = "/etc/ssh/sshd_config.d/60-port.conf"
    sh(site.lab, "node1", f"cp -p {rule} /root/rule; sed -i '1i Port 22' {rule}; echo 'Port 2222' >{other_port}")
    try:
        done = site.run("uninstall", "node1", "--yes", status=1)
        assert "cannot undo ssh" in done.stdout and "port 22" in done.stdout
        assert "removing" not in done.stderr
    finally:
        sh(site.lab, "node1", f"cp -p /root/rule {rule}; rm {other_port}")


def test_nothing_is_deleted_through_a_mount(site):
    mount = "/home/grid/.local/state/gridtui/workspaces/my data"
    sh(site.lab, "node1", f"runuser -u grid -- mkdir -p '{mount}'; install -d -o grid /srv/data; touch /srv/data/kept")
    sh(site.lab, "node1", f"mount --bind /srv/data '{mount}'")
    try:
        assert f"mounted at {mount};" in site.run("uninstall", "node1", "--yes", status=1).stdout
        assert f"mounted at {mount};" in site.run("clean", "node1", "--force", sudo=False, status=1).stdout
        assert sh(site.lab, "node1", "ls /srv/data") == "kept\n"
    finally:
        sh(site.lab, "node1", f"umount '{mount}'")


def test_after_an_interruption_it_goes_on_and_restores_the_node(site):
    key = site.program.state / "gridtui/service-key"
    public_key = create_key(key)
    login = {"name": "node1", "address": site.lab.node("node1").address, "user": "lab"}
    key.with_suffix(".json").write_text(json.dumps({"schema": 1, "inventories": [], "logins": [login]}))
    sh(site.lab, "node1", f"echo 'restrict {public_key} gridtui-service' >>/home/lab/.ssh/authorized_keys")

    assert "/etc/chrony" not in site.run("uninstall", "node1", "--dry-run").stdout
    sh(site.lab, "node1", _ADOPT)

    (plan,) = site.run("uninstall", "node1", "--dry-run", "--json").json["nodes"]
    assert (plan["playbooks"], plan["accounts"]) == (["updates", "ssh", "base"], ["grid"])
    assert "SSH hardening" in plan["loses"][1]
    assert plan["loses"][-1].startswith("the edits in /etc/chrony/")

    running = site.start("uninstall", "node1", "--yes")
    until(lambda: "witness" not in sh(site.lab, "node1", "ls /home/lab/.local/state/gridtui || :"))
    running.send(signal.SIGINT)
    assert running.wait().status == 130

    (done,) = site.run("uninstall", "node1", "--yes", "--json").json["nodes"]
    *backups, record = done["left"]
    assert record == "/var/lib/gridtui/users.json"
    (backup,) = [path for path in backups if "/base-configuration-" in path]
    saved = sh(site.lab, "node1", f"cd {backup}; grep -rlx '# mine' . | sort").split()
    assert saved == [
        "./etc/chrony/chrony.conf",
        "./etc/chrony/sources.d/own.sources",
        "./etc/sysctl.d/90-gridtui-base.conf",
    ]
    after = site.describe()
    assert {line for line in site.before - after if not line.endswith("-")} == set()  # not shadow's backups
    packages = {line.split()[1] for line in after - site.before if line.startswith("ii ")}
    assert {"xz-utils", "liberror-perl", "perl"} <= packages
    assert packages.isdisjoint(plan["packages"]) and "chrony" in plan["packages"]
    assert not any(line.startswith(("pi ", "rc ", "grid:")) or "gridtui" in line for line in after - site.before)
    assert "ssh-login" in sh(site.lab, "node1", "id ada")
    assert json.loads(key.with_suffix(".json").read_text())["logins"] == []


def test_a_second_run_and_clean_find_nothing(site):
    assert site.run("uninstall", "node1", "--yes").stdout.startswith("node1: nothing to remove")
    assert "nothing to remove" in site.run("clean", "node1", sudo=False).stdout


@pytest.mark.parametrize(
    ("adopt", "release"),
    [
        ("mkdir -p /home/grid/mnt; mount --bind /srv /home/grid/mnt", "umount /home/grid/mnt"),
        ("gpasswd -a ada grid", "gpasswd -d ada grid"),
    ],
)
def test_an_account_whose_home_or_group_would_remain_stays_without_our_keys(site, adopt, release):
    sh(site.lab, "node1", "userdel -r grid || :")
    site.run("playbook", "run", "base", "-w", "node1", "--yes", "-e", '{"base_time_packages": []}')
    identity = sh(site.lab, "node1", f"{adopt} >/dev/null; id grid")
    try:
        assert "keeps the account grid" in site.run("uninstall", "node1", "--yes").stdout
        assert sh(site.lab, "node1", "id grid; cat /home/grid/.ssh/authorized_keys || :") == identity
        assert site.run("uninstall", "node1", "--yes").stdout.startswith("node1: nothing to remove")
    finally:
        sh(site.lab, "node1", release)


def test_a_failed_backup_keeps_the_account_and_the_next_run_saves_all(site):
    sh(site.lab, "node1", "userdel -r grid || :")
    site.run("playbook", "run", "base", "-w", "node1", "--yes", "-e", '{"base_time_packages": ["chrony"]}')
    checksum = sh(site.lab, "node1", "runuser -l grid -c 'head -c 3000000 /dev/urandom | tee model | md5sum'")
    sh(site.lab, "node1", "mount -t tmpfs -o size=256k small /var/backups; touch /home/gridtui-backups")
    try:
        assert "the user grid stays" in site.run("uninstall", "node1", "--yes", status=1).stdout
        assert sh(site.lab, "node1", "runuser -l grid -c 'md5sum <model'; rm /home/gridtui-backups") == checksum
        done = site.run("uninstall", "node1", "--yes")
        assert "/home/gridtui-backups/grid-" in done.stdout and "chrony" not in done.stdout
        assert sh(site.lab, "node1", "cat /home/gridtui-backups/grid-*[0-9]/model | md5sum") == checksum
        assert sh(site.lab, "node1", "getent passwd grid || :; find /home -nouser") == ""
    finally:
        sh(site.lab, "node1", "umount /var/backups")


def test_a_plain_undo_warns_of_edits_and_saves_them(site):
    dropin = "/etc/ssh/sshd_config.d/00-gridtui.conf"
    sh(site.lab, "node1", "rm /etc/ssh/sshd_config.d/50-site.conf; rm -r /var/backups/gridtui")
    sh(
        site.lab,
        "node1",
        "systemctl restart ssh; groupdel ssh-login; echo 1 >/proc/sys/net/ipv4/conf/all/send_redirects",
    )
    site.run("playbook", "run", "base", "ssh", "-w", "node1", "--yes", "-e", '{"base_time_packages": ["chrony"]}')
    undo = "playbook", "run", "base", "ssh", "--undo", "-w", "node1", "--yes", "-e", "ssh_state=absent"
    warnings = site.run(*undo, "--dry-run").stderr
    assert "removes the packages chrony" in warnings
    assert "removes the members of the group ssh-login (ada, grid, lab)" in warnings
    assert "removes the account grid" in warnings and "files in /home/grid move" in warnings
    assert "edits" not in warnings and "lock out" not in warnings

    sh(site.lab, "node1", f"echo 'AuthorizedKeysFile .ssh/authorized_keys /etc/keys/%u' >>{dropin}")
    sh(site.lab, "node1", "echo 'PermitRootLogin no' >/etc/ssh/sshd_config.d/60-own.conf")
    sh(
        site.lab,
        "node1",
        "echo '# mine' >/etc/chrony/conf.d/own.conf; echo '# older' >/etc/logrotate.d/chrony.dpkg-old",
    )
    sh(site.lab, "node1", "mv /etc/default/chrony /srv/linked; ln -s /srv/linked /etc/default/chrony")
    sh(site.lab, "node1", _USE_OUR_FILES)
    plan = site.run("uninstall", "node1", "--dry-run").stdout
    assert "named in your own /etc/own.conf," in plan and "keeps the group ssh-login" in plan
    assert "`PermitRootLogin prohibit-password`, which becomes `no`; that may lock out root" in plan
    sh(site.lab, "node1", "rm /etc/ssh/sshd_config.d/60-own.conf")

    sh(site.lab, "node1", "echo 'ada ALL=(ALL) ALL' >>/etc/sudoers.d/90-gridtui")
    refused = site.run(*undo, status=1)
    assert "/etc/sudoers.d/90-gridtui has been edited" in refused.stdout + refused.stderr
    sh(site.lab, "node1", f"test -f {dropin}; rm /etc/sudoers.d/90-gridtui")

    warnings = site.run(*undo).stderr
    assert f"removes the edits in /etc/chrony/conf.d/own.conf, /etc/logrotate.d/chrony.dpkg-old, {dropin}" in warnings
    assert "removes sshd's `AuthorizedKeysFile .ssh/authorized_keys /etc/keys/%u`" in warnings
    saved = sh(site.lab, "node1", "cd /var/backups/gridtui; cat base-*/etc/chrony/*/* ssh-*/etc/ssh/*/*")
    assert "# mine" in saved and "/etc/keys/%u" in saved
    sh(site.lab, "node1", "test -s /srv/linked; grep older /var/backups/gridtui/base-*/etc/logrotate.d/*")
    assert sh(site.lab, "node1", "stat -c %G /srv/shared") == "ssh-login\n"
    assert sh(site.lab, "node1", "cat /proc/sys/net/ipv4/conf/all/send_redirects") == "0\n"


def test_an_undo_keeps_extra_packages_and_older_data(site):
    sh(site.lab, "node1", "apt-get -qq install chrony; echo old >/var/lib/chrony/own; apt-get -qq remove chrony")
    packages = '{"base_time_packages": ["chrony"], "base_extra_packages": ["ksh93u+m"]}'
    site.run("playbook", "run", "base", "updates", "-w", "node1", "--yes", "-e", packages)
    plan = site.run("uninstall", "node1", "--dry-run").stdout
    assert "loses /home/grid;" in plan
    assert "ksh93u+m" in plan.partition("keeps the packages")[2]

    undone = site.run("playbook", "run", "base", "updates", "--undo", "-w", "node1", "--yes")
    assert "may rely on them: ksh93u+m" in undone.stdout + undone.stderr
    assert {"chrony:config-files", "ksh93u+m:installed"} <= list_package_states(site)
    assert sh(site.lab, "node1", "cat /var/lib/chrony/own") == "old\n"
    sh(site.lab, "node1", "apt-get -qq purge chrony ksh93u+m")


def test_an_undo_reports_a_failed_removal_and_empties_no_mount(site):
    script = "/var/lib/dpkg/info/chrony.prerm"
    site.run("playbook", "run", "base", "-w", "node1", "--yes", "-e", '{"base_time_packages": ["chrony"]}')
    undo = "playbook", "run", "base", "--undo", "-w", "node1", "--yes"
    sh(site.lab, "node1", f"sed -i '1a exit 1' {script}")
    failed = site.run(*undo, status=1)
    assert "cannot remove the packages: dpkg: error processing package chrony" in failed.stdout + failed.stderr

    sh(site.lab, "node1", f"sed -i 2d {script}; mkdir /srv/archive /var/lib/chrony/archive; touch /srv/archive/own")
    sh(site.lab, "node1", "mount --bind /srv/archive /var/lib/chrony/archive")
    site.run(*undo)
    assert "chrony:config-files" in list_package_states(site)
    sh(site.lab, "node1", "test -f /srv/archive/own; umount /var/lib/chrony/archive; rmdir /var/lib/chrony/archive")
    sh(site.lab, "node1", "apt-get -qq purge chrony")


def list_package_states(site):
    return set(sh(site.lab, "node1", "dpkg-query -W -f '${Package}:${db:Status-Status} '").split())


def test_a_second_run_warns_of_edits_and_saves_them(site):
    playbooks = "base", "ssh", "firewall", "users"
    people = '{"gridtui_users": [{"name": "cy", "sudo": "nopasswd"}]}'
    run = "playbook", "run", *playbooks, "-w", "node1", "--yes", "-e", people
    paths = (
        "/etc/sudoers.d/90-gridtui",
        "/etc/ssh/sshd_config.d/00-gridtui.conf",
        "/etc/gridtui/firewall.nft",
        "/etc/sudoers.d/gridtui-user-cy",
    )
    site.run(*run)
    sh(site.lab, "node1", f"echo '# mine' | tee -a {' '.join(paths)}; rm -rf /var/backups/gridtui")

    for options in (["--dry-run"], []):
        sh(site.lab, "node1", "test ! -e /var/backups/gridtui")
        warnings = site.run(*run, *options).stderr
        for playbook, path in zip(playbooks, paths, strict=True):
            assert f"{playbook}: overwrites the edits in {path} (" in warnings
    for playbook, path in zip(playbooks, paths, strict=True):
        sh(site.lab, "node1", f"! grep mine {path} && grep mine /var/backups/gridtui/{playbook}-*{path}")

    again = site.run(*run, "--no-skip-matching")
    assert "edits" not in again.stdout + again.stderr
    site.run("playbook", "run", "base", "ssh", "firewall", "--undo", "-w", "node1", "--yes", "-e", "ssh_state=absent")


def test_a_rollback_locks_nobody_out_and_lets_nobody_in(site):
    own = "/etc/ssh/sshd_config.d/50-own.conf"
    run = "playbook", "run", "ssh", "-w", "node1", "--yes"
    site.run(*run)
    for verb in ("confirm", "rollback"):
        assert "on none of the selected nodes" in site.run("playbook", verb, "-w", "node2", status=2).stderr
    assert "unchanged: node2: not in run" in site.run("playbook", "confirm", "-w", "node[1-2]").stdout
    sh(site.lab, "node1", f"echo 'AllowGroups staff' >{own}")
    assert "sshd's settings have changed since" in site.run("playbook", "rollback", status=1).stdout
    sh(site.lab, "node1", f"rm {own}; useradd fay")
    site.run("playbook", "rollback")
    assert "ssh-login" in sh(site.lab, "node1", "id lab")
    site.run(*run)

    site.run(*run, "-e", "ssh_users=[fay]")
    assert "ssh-login" in sh(site.lab, "node1", "id fay")
    site.run("playbook", "rollback")
    assert "ssh-login" not in sh(site.lab, "node1", "id fay")

    site.run(*run, "--undo", "-e", "ssh_state=absent")
    sh(site.lab, "node1", "useradd gil")
    refused = site.run("playbook", "rollback", status=1)
    assert "the undo of ssh" in refused.stderr and "the accounts have changed since" in refused.stdout


def test_a_rollback_of_the_firewall_breaks_no_service_or_file(site):
    unit = "/run/systemd/system/own.service"
    site.run("playbook", "run", "firewall", "-w", "node1", "--yes")
    text = r"[Unit]\nRequires=gridtui-firewall.service\n[Service]\nExecStart=sleep 999\n"
    sh(site.lab, "node1", f"printf '{text}' >{unit}; systemctl start own")
    assert "the services that need the firewall have changed" in site.run("playbook", "rollback", status=1).stdout
    sh(site.lab, "node1", f"systemctl stop own; rm {unit}; systemctl daemon-reload")
    sh(site.lab, "node1", "echo 'include /etc/gridtui/firewall.nft' >/etc/own.nft")
    assert "your own files that name the firewall have changed" in site.run("playbook", "rollback", status=1).stdout
    sh(site.lab, "node1", "rm /etc/own.nft")
    site.run("playbook", "rollback")


def test_an_undo_of_users_leaves_a_person_whose_sudo_rule_has_been_edited(site):
    rule = "/etc/sudoers.d/gridtui-user-ada"
    sh(site.lab, "node1", f"echo '%staff ALL=(ALL) ALL' >{rule}")
    refused = site.run("playbook", "run", "users", "--undo", "-w", "node1", "--yes", status=1)
    assert f"{rule} has been edited" in refused.stdout + refused.stderr
    assert "%staff" in sh(site.lab, "node1", f"id ada; cat {rule}")


def test_an_undo_of_users_removes_the_sudo_rule_of_a_deleted_account(site):
    site.run(
        "playbook",
        "run",
        "users",
        "-w",
        "node1",
        "--yes",
        "-e",
        '{"gridtui_users": [{"name": "bo", "sudo": "nopasswd"}]}',
    )
    sh(site.lab, "node1", "userdel -r bo; rm /etc/sudoers.d/gridtui-user-ada; test -f /etc/sudoers.d/gridtui-user-bo")
    site.run("playbook", "run", "users", "--undo", "-w", "node1", "--yes")
    assert "gridtui" not in sh(site.lab, "node1", "ls /etc/sudoers.d")


def test_a_group_stays_if_a_list_or_an_acl_names_it(site):
    def plan_after(command):
        sh(site.lab, "node1", command)
        return site.run("uninstall", "node1", "--dry-run").stdout

    sh(site.lab, "node1", "rm -r /srv/shared; groupdel ssh-login; apt-get -qq install acl")
    site.run("playbook", "run", "ssh", "-w", "node1", "--yes")
    assert "keeps the group ssh-login" in plan_after("echo ssh-login >/etc/login.allowed")
    include = "echo 'Include /opt/site.conf' >/etc/ssh/sshd_config.d/50-site.conf"
    assert "keeps the group ssh-login" in plan_after(
        f"rm /etc/login.allowed; echo 'AllowGroups ssh-login root sudo' >/opt/site.conf; {include}"
    )
    assert "keeps the group" not in plan_after("rm /etc/ssh/sshd_config.d/50-site.conf; mkdir /srv/shared")
    assert "keeps the group ssh-login" in plan_after("setfacl -m group:ssh-login:rwx /srv/shared")


def test_no_undo_stops_a_service_that_requires_ours(site):
    site.run("playbook", "run", "firewall", "-w", "node1", "--yes")
    sh(site.lab, "node1", "systemd-run --unit=work --property=Requires=gridtui-firewall.service sleep 9999")
    refused = site.run("playbook", "run", "firewall", "--undo", "-w", "node1", "--yes", status=1)
    assert "work.service would stop with gridtui-firewall.service" in refused.stdout + refused.stderr
    assert "work.service would stop" in site.run("uninstall", "node1", "--yes", status=1).stdout
    sh(site.lab, "node1", "systemctl is-active work; systemctl stop work; nft list ruleset >/etc/own.nft")
    dropin = "/etc/systemd/system/gridtui-firewall.service.d/own.conf"
    sh(site.lab, "node1", f"install -D /dev/null {dropin}")
    undone = site.run("playbook", "run", "firewall", "--undo", "-w", "node1", "--yes")
    assert "only until the next load of your own /etc/own.nft" in undone.stderr
    assert f"the service that your own {dropin} extends" in undone.stderr
