"""A dry run predicts the real run. The login has no privileges, and root owns what a case does not give away."""

import asyncio
import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from gridtui.errors import Cause
from gridtui.push import TransferOptions, TransferPlan, TransferRun
from tests.ssh.openssh import Sshd

from .conftest import needs_rsync

pytestmark = [
    pytest.mark.slow,
    needs_rsync,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

AS_NOBODY = 'ForceCommand cd /; exec setpriv --reuid=65534 --regid=65534 --clear-groups sh -c "$SSH_ORIGINAL_COMMAND"'
GIVE_AWAY = "chown -R 65534:65534 target"
DELETE = {"delete": True}
FILTERED = {"delete": True, "filters": ("--exclude=*.log",)}
DENIED = Cause.PERMISSION_DENIED


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Sshd(tmp_path_factory.mktemp("preview") / "sshd", options=[AS_NOBODY]) as sshd:
        yield sshd


@pytest.fixture
def top():
    """A directory that the login can reach, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        os.chmod(path, 0o755)
        yield Path(path)


@pytest.mark.parametrize(
    ("setup", "destination", "options", "cause"),
    [
        pytest.param(":", "target", {}, DENIED, id="foreign directory"),
        pytest.param(":", "target/new", {}, DENIED, id="foreign parent"),
        pytest.param(f"{GIVE_AWAY}; echo older >target/a", "target", {}, DENIED, id="foreign file"),
        pytest.param("echo older >target/a; chmod 666 target/a", "target", {}, None, id="shared file"),
        pytest.param(f"{GIVE_AWAY}; mkdir target/d; touch target/d/b", "target", DELETE, DENIED, id="foreign deletion"),
        pytest.param(
            f"mkdir target/d; touch target/d/b; chmod 555 target/d; {GIVE_AWAY}", "target", DELETE, None, id="own mode"
        ),
        pytest.param(f"mkdir target/.ssh; {GIVE_AWAY}", "target", DELETE, Cause.FAILED, id="keys"),
        pytest.param(f"mkdir target/a; touch target/a/b; {GIVE_AWAY}", "target", FILTERED, None, id="replaced"),
        pytest.param(
            f"mkdir target/a; touch target/a/b target/a/c.log; {GIVE_AWAY}", "target", FILTERED, Cause.FAILED, id="kept"
        ),
    ],
)
def test_a_dry_run_predicts_the_real_run(server, top, setup, destination, options, cause):
    def push(dry_run):
        plan = TransferPlan(
            (f"{top}/source/",), f"{top}/{destination}", options=TransferOptions(dry_run=dry_run, **options)
        )
        return asyncio.run(TransferRun(plan, [server.node("n")], server.settings()).finish())["n"]

    def list_target():
        return {str(path.relative_to(top / "target")) for path in (top / "target").rglob("*")}

    subprocess.run(f"mkdir source target; echo new >source/a; {setup}", shell=True, cwd=top, check=True, umask=0o022)
    before = list_target()
    dry = push(dry_run=True)
    real = push(dry_run=False)
    assert (dry.cause, real.cause) == (cause, cause), (dry, real)
    if cause is not DENIED:
        listed = {change.split()[1].rstrip("/") for change in dry.changes if change.startswith("*deleting")}
        assert listed - {"a"} == before - list_target()  # a file takes the place of `a`
        assert dry.deleted == real.deleted
