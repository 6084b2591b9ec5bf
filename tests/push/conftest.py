"""Nodes for transfers: real OpenSSH servers on loopback, and a way to push without a fleet."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.ssh.openssh import Sshd

needs_rsync = pytest.mark.needs("sshd", "rsync")

SFTP = "Subsystem sftp internal-sftp"


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    """One sshd for all tests that do not break it."""
    with Sshd(tmp_path_factory.mktemp("push") / "sshd", options=[SFTP]) as sshd:
        yield sshd


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Callable[..., Sshd]]:
    """Return a factory for private servers with extra sshd_config options."""
    made: list[Sshd] = []

    def make(*options: str) -> Sshd:
        made.append(Sshd(tmp_path / f"sshd{len(made)}", options=[SFTP, *options]))
        made[-1].start()
        return made[-1]

    yield make
    for sshd in made:
        sshd.stop()


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
