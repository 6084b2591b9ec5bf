from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.errors import UsageError
from gridtui.push import Direction, TransferOptions, TransferPlan, guard


@pytest.mark.parametrize(
    "place",
    [
        "/",
        "//",
        "/.",
        "/etc",
        "/etc/",
        "//etc",
        "/home",
        "/srv",
        "/nix",
        "/home/ann",
        "/usr/lib",
        "/var/lib",
        ".",
        "./",
        "./.ssh",
        "a/../..",
        "/srv/a/..",
        "/root",
        "/root/.ssh",
        "/root/.ssh/",
        "/home/ann/.ssh/keys",
        "/export/home/ann/.ssh",
        "/etc/ssh",
        "/etc/ssh/sshd_config.d",
        "/etc/pam.d",
        "/var/lib/dpkg",
        "/var/lib/docker/volumes",
        "/etc/systemd/system",
        "/usr/lib/x86_64-linux-gnu",
        "/boot/efi/EFI",
        "/var/spool/cron",
    ],
)
def test_dangerous(place: str) -> None:
    assert guard.explain_danger(place)


@pytest.mark.parametrize(
    "place",
    [
        "/srv/www",
        "/home/ann/site",
        "./site",
        "/etc/nginx",
        "/etc/ssh-tools",
        "/root/site",
        "/usr/local/share/x",
        "/tmp/x",
        "/var/lib/shop",
        "/var/www/html",
        "/usr/share/nginx/html",
        "./a/.ssh",
    ],
)
def test_safe_values(place: str) -> None:
    assert not guard.explain_danger(place)


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index").write_text("x")
    (tmp_path / "empty").mkdir()
    return tmp_path


def plan(*words: str, delete: bool = True, dry_run: bool = False) -> TransferPlan:
    *sources, destination = words
    return TransferPlan(tuple(sources), destination, options=TransferOptions(delete=delete, dry_run=dry_run))


def test_the_deletion_target_is_checked(site: Path) -> None:
    assert guard.find_dangers(plan(f"{site}/site/", "/etc"))
    assert not guard.find_dangers(plan(f"{site}/site", "/etc"))  # /etc/site alone is cleaned
    assert guard.find_dangers(plan(f"{site}/site", "/"))  # /site
    assert guard.find_dangers(plan(f"{site}/site/.", "~"))
    assert not guard.find_dangers(plan(f"{site}/site/index", "/etc"))  # a file deletes nothing


def test_only_a_real_delete_is_guarded(site: Path) -> None:
    assert not guard.find_dangers(plan(f"{site}/site/", "/etc", delete=False))
    assert guard.find_dangers(plan(f"{site}/site/", "/etc", dry_run=True))
    assert not guard.find_dangers(TransferPlan(("/",), str(site), Direction.PULL, TransferOptions(delete=True)))


def test_an_empty_source(site: Path) -> None:
    (expected_reason,) = guard.find_dangers(plan(f"{site}/empty/", "/srv/www"))
    assert "empty" in expected_reason
    assert "/srv/www" in expected_reason
    (expected_reason,) = guard.find_dangers(plan(f"{site}/empty", "/srv/www"))
    assert "/srv/www/empty" in expected_reason
    assert not guard.find_dangers(plan(f"{site}/site/", "/srv/www"))


def test_a_missing_source(site: Path) -> None:
    (site / "dangling").symlink_to("nowhere")
    guard.check_sources(plan(f"{site}/dangling", "/srv"))
    for missing in ("gone", "dangling/", "site/index/"):
        with pytest.raises(UsageError, match=missing.split("/")[0]):
            guard.check_sources(plan(f"{site}/{missing}", "/srv"))
