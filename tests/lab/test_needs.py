"""`tests/needs.sh` with the real apt and systemd of a node, which stands for a contributor's machine."""

from pathlib import Path

import pytest

from .docker import docker

pytestmark = pytest.mark.timeout(240)


@pytest.fixture
def sh(lab):
    docker("cp", str(Path(__file__).parents[1] / "needs.sh"), f"{lab.node('node1').container}:/usr/local/bin/")

    def sh(command, user="root"):
        done = lab.run("node1", ["sh", "-c", f"exec 2>&1; {command}"], check=False, timeout=600, user=user)
        return done.returncode, done.stdout

    return sh


@pytest.mark.parametrize(
    ("command", "user", "reason"),
    [
        ("needs.sh sh tmux", "root", "no terminal to ask on"),
        ("echo n | script -qec 'needs.sh sh tmux' /dev/null", "root", "Install them? [y/N]"),
        ("echo | script -qec 'needs.sh sh tmux' /dev/null", "root", "nothing was installed"),
        ("CI=true needs.sh sh tmux", "grid", "fix, as root: tests/needs.sh tmux"),
    ],
)
def test_without_consent_or_rights_it_only_lists(sh, command, user, reason):
    before = sh("dpkg --list")
    status, output = sh(command, user)
    assert status == 1 and reason in output, output
    assert "to install: tmux" in output and "libutempter0" in output
    assert sh("dpkg --list") == before


def test_services_of_dependencies_are_disabled(sh):
    status, output = sh("echo y | script -qec 'needs.sh bsd-mailx' /dev/null")
    assert status == 0 and "exim4-daemon-light" in output, output
    assert sh("systemctl is-enabled exim4.service exim4-base.timer")[1].split()[-2:] == ["disabled"] * 2
    assert sh("pgrep exim") == (1, "")
    assert sh("ls /usr/sbin/policy-rc.d")[0] != 0


def test_a_service_of_the_owner_stays_when_its_companion_is_installed(sh):
    own = r"""set -e
        for name in docker dockerd; do ln -s /bin/true /usr/local/bin/$name; done
        printf '[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n' \
            >/etc/systemd/system/docker.service
        systemctl -q enable docker"""
    assert sh(own) == (0, "")
    status, output = sh("CI=true needs.sh dockerd")
    assert status == 0 and "to install: iptables\n" in output, output
    assert sh("systemctl is-enabled docker ssh") == (0, "enabled\nenabled\n")
