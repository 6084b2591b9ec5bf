"""Becoming root while provisioning: a password's verification always ends, so that no later command waits for it."""

from __future__ import annotations

import threading

import pytest

from gridtui.errors import Cause, ShellError
from gridtui.provision import Password, connect
from gridtui.provision.root import RootError, RootShell

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

# Called as `sudo -S -p PROMPT -- COMMAND`.
PROMPT = '#!/bin/sh\nprintf %s "$3" >&2; read -r password; shift 4\n'


@pytest.fixture
def root(make_sshd, tmp_path):
    (tmp_path / "sudo").touch(mode=0o755)
    sshd = make_sshd(options=[f"SetEnv PATH={tmp_path}:/usr/bin:/bin HOME={tmp_path}"])
    with connect(sshd.node(), settings=sshd.settings()) as contact:
        yield RootShell(contact, "sudo", Password("secret"))


def take(password, node):
    """Return the password, or None if `take` blocks."""
    taken = []
    thread = threading.Thread(target=lambda: taken.append(password.take(node)), daemon=True)
    thread.start()
    thread.join(5)
    return taken[0] if taken else None


@pytest.mark.parametrize(("password", "cause"), [(None, Cause.NO_SUDO_PASSWORD), ("typo", Cause.WRONG_SUDO_PASSWORD)])
def test_the_cause_of_a_refusal(root, tmp_path, password, cause):
    (tmp_path / "sudo").write_text(PROMPT + "echo 'Sorry, try again.' >&2; exit 1\n")
    with pytest.raises(RootError) as caught:
        RootShell(root.contact, "sudo", Password(password)).run("true")
    assert caught.value.cause is cause


def test_the_lock_may_answer_before_the_start_marker_arrives(root, tmp_path):
    # sshd forwards the two streams independently.
    (tmp_path / "sudo").write_text(PROMPT + '{ "$@" 2>&1 >&3 | { sleep 1; cat; } >&2; } 3>&1\n')
    root.lock("echo held; cat >/dev/null")
    assert take(root.secret, "node") == "secret"


def test_a_node_that_hangs_after_the_password_lets_the_next_node_try(root, tmp_path):
    (tmp_path / "sudo").write_text(PROMPT + "cat >/dev/null\n")
    with pytest.raises(ShellError, match="timed out"):
        root.run("true", timeout=2)
    assert take(root.secret, "other") == "secret"
