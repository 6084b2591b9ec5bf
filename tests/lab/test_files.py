"""Files on a real node: sudo with a password, other users' files, a full disk and mount points."""

from __future__ import annotations

import pytest

from gridtui.ops.files.access import SudoSession
from gridtui.ops.files.download import DownloadRun
from gridtui.ops.files.model import FileError
from gridtui.settings import Settings

from .test_node_page import NAME, over

pytestmark = pytest.mark.timeout(120)

SETUP = """set -e
echo grid:sesame | chpasswd
echo 'grid ALL=(ALL) PASSWD: ALL' >/etc/sudoers.d/zz-files
mkdir /srv/files; cd /srv/files
mkdir small; mount -t tmpfs -o size=64k tmpfs small
mkdir -m 1777 public
for name in secret shared public/shared source bound small/one small/two; do echo old >$name; done
ln small/two small/link
mount --bind source bound
head -c 3000000 /dev/urandom >large
chmod 600 secret large; chmod 666 shared public/shared
"""


@pytest.fixture(scope="module")
def shell(lab):
    lab.run(NAME, ["sh", "-c", SETUP])
    yield lambda text: lab.run(NAME, ["sh", "-c", f"cd /srv/files; {text}"]).stdout.split()
    cleanup = "umount /srv/files/small /srv/files/bound; rm -r /srv/files /etc/sudoers.d/zz-files; usermod -p '*' grid"
    lab.run(NAME, ["sh", "-c", cleanup])


@pytest.fixture
async def fleet(lab, shell, tmp_path):
    fleet = over(lab, tmp_path, Settings())
    async with fleet.hold_connections():
        yield fleet


async def test_sudo_asks_again_only_after_a_wrong_password(fleet, shell, tmp_path):
    answers = ["wrong", "sesame"]

    async def ask(question):
        return answers.pop(0)

    files = fleet.files
    sudo = SudoSession(ask)
    for session, words in ((None, "permission denied"), (sudo, "password was refused")):
        with pytest.raises(FileError, match=words):
            await files.read("user", "/srv/files/secret", session)
    assert await files.write(await files.read("user", "/srv/files/secret", sudo), b"new\n", sudo)
    assert shell("cat secret; stat -c '%a %U' secret") == ["new", "600", "root"]
    await DownloadRun(files, fleet.push, ["user"], "/srv/files/large", str(tmp_path), sudo).finish()
    saved = (tmp_path / "user" / "large").stat()
    assert (saved.st_size, saved.st_mode & 0o777) == (3_000_000, 0o600)


@pytest.mark.parametrize(("login", "name"), [("user", "shared"), ("user", "public/shared"), ("root", "bound")])
async def test_files_that_cannot_be_replaced_are_written_in_place(fleet, shell, login, name):
    assert not await fleet.files.write(await fleet.files.read(login, f"/srv/files/{name}"), b"longer\n")
    assert shell(f"cat {name}; stat -c %U {name}; find . /tmp -name '.gridtui-????????'") == ["longer", "root"]


@pytest.mark.parametrize("name", ["one", "two"])
@pytest.mark.parametrize("size", [40_000, 2_000_000])
async def test_full_disk_leaves_the_old_file(fleet, shell, name, size):
    with pytest.raises(FileError, match="no space left"):
        await fleet.files.write(await fleet.files.read("root", f"/srv/files/small/{name}"), b"x" * size)
    assert shell(f"cat small/{name}; ls -A small") == ["old", "link", "one", "two"]
