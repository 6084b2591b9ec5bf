"""Comparison of two scans."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gridtui.model import Unsupported
from gridtui.monitor import posture
from gridtui.monitor.posture import ListeningPort, Scan
from gridtui.monitor.posture.scan import NEEDS_ROOT, Firewall, IntrusionDetection, PendingReboot, Sshd, Updates

from .test_findings import GOOD, SSH_PORT, SSHD, SYSCTLS, WEB, sshd


def drift(before: Scan, after: Scan, *accepted: str) -> posture.PostureDrift:
    return posture.drift("n", before, after, accepted)


def test_nothing_changed() -> None:
    found = drift(GOOD, replace(GOOD, time=2000.0))
    assert not found and found.worse == () and found.before == 1000.0


def test_a_further_case_of_a_finding_is_worse():
    before = replace(GOOD, accounts=replace(GOOD.accounts, empty=("bob",)), writable=("/etc/issue",), sudo=("a",))
    after = replace(before, accounts=replace(GOOD.accounts, empty=("bob", "eve")), writable=("/etc/passwd",))
    assert drift(before, after).worse == (
        "an account has an empty password (now also eve)",
        "programs or system files are world-writable (now also /etc/passwd)",
    )
    assert drift(before, replace(before, sudo=("a", "b")), "sudo-everything").worse == (
        "sudo allows all commands without a password (now also b)",
    )
    assert drift(replace(before, privileged=False), replace(after, privileged=True)).worse == ()
    assert drift(after, replace(after, accounts=before.accounts)).worse == ()


def test_a_root_in_a_directory_is_new_only_if_the_directory_had_answered():
    after = replace(GOOD, directory_roots=("toor (from ldap)",))
    assert [finding.seen for finding in drift(replace(GOOD, directory_roots=()), after).appeared] == [
        "toor (from ldap)"
    ]
    assert not drift(replace(GOOD, directory_roots=None), after)
    outage = replace(GOOD, directory_roots=Unsupported("the directory ldap does not answer"))
    assert not drift(outage, after) and not drift(after, outage)


def test_a_port_that_was_opened_and_closed() -> None:
    after = replace(GOOD, ports=(SSH_PORT, WEB), firewall=Firewall(False, False))
    found = drift(replace(GOOD, firewall=Firewall(False, False)), after)
    assert found.opened == (WEB,)
    assert [finding.id for finding in found.appeared] == ["ports-unfiltered", "services-exposed"]
    assert found.worse == (
        "services besides SSH are exposed without a firewall",
        "a network service runs without a sandbox",
        "tcp *:80 (nginx) opened",
    )
    back = drift(after, replace(GOOD, firewall=Firewall(False, False)))
    assert back.closed == (WEB,) and [finding.id for finding in back.resolved] == [
        "ports-unfiltered",
        "services-exposed",
    ]
    assert back.worse == () and back


@pytest.mark.parametrize(
    "port",
    [ListeningPort("udp", "0.0.0.0", 41641, True), ListeningPort("udp", "::", 60000, True)],
)
def test_client_ports_are_not_drift(port: ListeningPort) -> None:
    assert not drift(GOOD, replace(GOOD, ports=(SSH_PORT, port)))


def test_a_loopback_port_is_reported_but_not_worse() -> None:
    found = drift(GOOD, replace(GOOD, ports=(SSH_PORT, ListeningPort("tcp", "127.0.0.1", 8005, False))))
    assert found.opened and found.worse == ()


def test_a_hidden_process_name_is_not_drift() -> None:
    assert not drift(replace(GOOD, ports=(replace(SSH_PORT, process="", unit=""),)), GOOD)


def test_a_setting_that_was_changed() -> None:
    found = drift(
        GOOD, replace(GOOD, sshd=sshd(x11forwarding="yes"), sysctls={**SYSCTLS, "kernel.dmesg_restrict": "0"})
    )
    assert [str(change) for change in found.changed] == [
        "sshd.x11forwarding: no → yes",
        "sysctl.kernel.dmesg_restrict: 1 → 0",
    ]
    assert {finding.id for finding in found.appeared} == {"ssh-x11", "kernel-leaks"}


def test_a_removed_firewall() -> None:
    found = drift(GOOD, replace(GOOD, firewall=Firewall(False, False)))
    assert [str(change) for change in found.changed] == ["firewall: nft inet gridtui → none"]
    assert found.worse == ("no default-deny firewall",)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (replace(GOOD, firewall=NEEDS_ROOT), replace(GOOD, firewall=Firewall(False, False))),
        (GOOD, replace(GOOD, firewall=NEEDS_ROOT)),
        (replace(GOOD, firewall=Firewall(False, False)), replace(GOOD, firewall=NEEDS_ROOT)),
        (GOOD, replace(GOOD, ports=Unsupported("gone"))),
        (replace(GOOD, ports=Unsupported("gone")), GOOD),
        (GOOD, replace(GOOD, sshd=Sshd({"port": "22"}, False))),
        (
            replace(GOOD, sshd=Sshd({"port": "22"}, False)),
            replace(GOOD, sshd=Sshd({**SSHD, "x11forwarding": "yes"}, True)),
        ),
    ],
)
def test_unknown_values_are_not_drift(before: Scan, after: Scan) -> None:
    assert not drift(before, after)


def test_time_dependent_findings_are_reported_but_not_worse() -> None:
    after = replace(GOOD, updates=Updates("apt", ("openssl",), 0, 9 * 86400.0), reboot=PendingReboot(True, "asked for"))
    found = drift(GOOD, after)
    assert {finding.id for finding in found.appeared} == {"updates-security", "updates-lists", "reboot-due"}
    assert found.worse == ()


def test_accepted_findings_are_not_worse() -> None:
    assert drift(GOOD, replace(GOOD, sshd=sshd(x11forwarding="yes")), "ssh-x11").worse == ()


def test_removed_intrusion_detection() -> None:
    found = drift(GOOD, replace(GOOD, detection=IntrusionDetection(False)))
    assert [str(change) for change in found.changed] == ["detection: installed ok running → none"]
