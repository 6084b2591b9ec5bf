"""File operations through a real sshd without SFTP, and the node's scripts with busybox and with faults."""

from __future__ import annotations

import asyncio
import os
import shutil
import struct
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui import inventory
from gridtui.errors import UsageError
from gridtui.fleet import Fleet
from gridtui.ops.files import model
from gridtui.ops.files.access import load_script
from gridtui.ops.files.download import DownloadRun
from gridtui.ops.files.model import FileError, hash_content
from gridtui.settings import GuardSettings, Settings
from tests.programs import need

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user"), pytest.mark.needs("sshd")]

ODD = ["-", "-rf", "a b", "it's", "end\n", "\nstart", "é\udcff", "$(id) `id` %s !x", "*", "[a]\\b", "a -> b", "n" * 255]
OLD = b"old\r\n\xff\0 and longer"
NEW = b"new\r\n\xfe\0"
# The kernel's form of user::rw- user:1234:r-- group::--- mask::r-- other::---
ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 6, -1, 2, 4, 1234, 4, 0, -1, 16, 4, -1, 32, 0, -1)


@pytest.fixture
async def fleet(shared):
    nodes = {"node": shared.node(), "twin": shared.node("twin")}
    fleet = Fleet(replace(inventory.localhost(), nodes=nodes), Settings(ssh=shared.settings()))
    async with fleet.hold_connections():
        yield fleet


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "conf.d" / "app.conf"
    path.parent.mkdir()
    path.write_bytes(OLD)
    return path


@pytest.fixture(params=["dash", "bash", "busybox"])
def shell(request, tmp_path):
    """The start of a command line. busybox gets only its own tools."""
    program = need(request.param)
    if request.param != "busybox":
        return [program]
    (tools := tmp_path / "tools").mkdir()
    subprocess.run([program, "--install", "-s", tools], check=True)
    return ["env", f"PATH={tools}", "sh"]


def run_script(shell, name, *arguments, data=b"", prefix=""):
    argv = [*shell, "-c", f"{prefix}\n{load_script(name)}", "sh", "gridtui-files", *arguments]
    return subprocess.run(argv, input=data, capture_output=True).stdout


def run_write(shell, file, data=NEW, prefix=""):
    """`prefix` defines shell functions that inject faults."""
    attributes = f"{file.stat().st_mode:x}/{file.stat().st_nlink}/{file.owner()}/{file.group()}"
    arguments = "write", file, hash_content(OLD), attributes, hash_content(NEW)
    return run_script(shell, "write", *arguments, data=data, prefix=prefix)


def describe(path):
    found = path.stat()
    extended = {name: os.getxattr(path, name) for name in os.listxattr(path)}
    return found.st_mode, found.st_uid, found.st_gid, found.st_nlink, extended


async def edit(fleet, path):
    return await fleet.files.write(await fleet.files.read("node", str(path)), NEW)


def test_listing_has_every_name_and_link_target(shell, file):
    for name in ODD:
        (file.parent / name).symlink_to(f"../{name}")
    reply = run_script(shell, "read", "open", file.parent, "0", "9", "99", "END")
    listing = model.parse_reply("node", reply, 0, "END")
    assert {one.name: one.target for one in listing.entries} == {file.name: ""} | {name: f"../{name}" for name in ODD}
    assert {(one.owner, one.group) for one in listing.entries} == {(file.owner(), file.group())}
    assert not listing.warning


def test_network_mounts_are_listed_without_touching_them(shell, file):
    (file.parent / "a 1").mkdir()
    prefix = f"grep() {{ printf '%s\\n' 'server:/ {file.parent}/a\\0401 nfs4 rw 0 0'; }}"
    reply = run_script(shell, "read", "open", file.parent, "0", "9", "99", "END", prefix=prefix)
    entries = model.parse_reply("node", reply, 0, "END").entries
    assert [(one.name, one.links) for one in entries] == [(file.name, 1), ("a 1", 0)]


def test_hung_file_system(shell, file):
    prefix = 'timeout() { command timeout "$1" "$2" 1 sleep 600; }'
    assert run_script(shell, "read", "open", file, "0", "9", "99", "END", prefix=prefix) == b"error\0hung\0"


def test_a_listing_that_cannot_be_parsed_is_an_error(file):
    reply = run_script(["sh"], "read", "open", file.parent, "0", "9", "99", "END", prefix="xargs() { echo what; }")
    with pytest.raises(FileError, match="unexpected reply"):
        model.parse_reply("node", reply, 0, "END")


def test_parts(shell, file):
    assert run_script(shell, "read", "open", file, "8", "4", "9", "END").endswith(b"yes\0" + OLD[8:13])


@pytest.mark.parametrize("where", ["access", "default"])
def test_write_preserves_attributes_and_inherits_none(shell, file, where):
    if os.getuid() == 0:
        os.chown(file, 1, 2)
    file.chmod(0o4750)
    try:
        os.setxattr(file, "user.note", b"kept")
        os.setxattr(file if where == "access" else file.parent, f"system.posix_acl_{where}", ACL)
    except OSError:
        pytest.skip("this file system has no extended attributes")
    before = describe(file)
    has_rust_cp = b"GNU" not in subprocess.check_output(["cp", "--version"])
    is_in_place = "env" in shell or (has_rust_cp and where == "default")
    assert run_write(shell, file) == (b"saved\0in-place\0" if is_in_place else b"saved\0atomic\0")
    assert (file.read_bytes(), describe(file), os.listdir(file.parent)) == (NEW, before, [file.name])


def test_cut_link_leaves_the_old_file(shell, file):
    assert b"did not arrive" in run_write(shell, file, NEW[:-1])
    assert (file.read_bytes(), os.listdir(file.parent)) == (OLD, [file.name])


@pytest.mark.invariant
def test_failed_write_in_place_is_rolled_back(shell, file):
    os.link(file, file.with_name("link"))
    prefix = 'cat() { if [ "$1" = new ]; then printf ne; echo "cat: I/O error" >&2; false; else command cat "$@"; fi; }'
    assert run_write(shell, file, prefix=prefix) == b"error\0I/O error\0"
    assert file.read_bytes() == OLD


@pytest.mark.parametrize("change", ["echo more >>FILE", "chmod 600 FILE", "rm FILE", "ln -sf other FILE"])
def test_change_during_the_upload_is_detected(shell, file, change):
    (other := file.with_name("other")).write_bytes(OLD)
    prefix = f'mkdir() {{ {change.replace("FILE", str(file))}; command mkdir "$@"; }}'
    assert run_write(shell, file, prefix=prefix) == b"error\0changed\0"
    assert other.read_bytes() == OLD
    assert NEW not in [path.read_bytes() for path in file.parent.iterdir()]


def test_link_that_appears_at_the_last_moment_is_not_followed(file, tmp_path):
    (elsewhere := tmp_path / "elsewhere").mkdir()
    run_write(["sh"], file, prefix=f'mv() {{ ln -sf {elsewhere} {file}; command mv "$@"; }}')
    assert (os.listdir(elsewhere), file.read_bytes()) == ([], NEW)


def test_replaced_work_directory_is_refused(file, tmp_path):
    (elsewhere := tmp_path / "elsewhere").mkdir(mode=0o700)
    assert run_write(["sh"], file, prefix=f"mktemp() {{ ln -s {elsewhere} .work; echo .work; }}") == b"error\0changed\0"
    assert (os.listdir(elsewhere), file.read_bytes()) == ([], OLD)


async def test_odd_names_can_be_edited(fleet, file):
    for name in ODD:
        (path := file.parent / name).write_bytes(OLD)
        assert await edit(fleet, path)
        assert path.read_bytes() == NEW
    assert len(os.listdir(file.parent)) == len(ODD) + 1


async def test_links_are_preserved(fleet, file):
    (soft := file.with_name("soft")).symlink_to(file.name)
    os.link(file, hard := file.with_name("hard"))
    assert not await edit(fleet, soft)
    assert soft.is_symlink() and hard.samefile(file) and hard.read_bytes() == NEW


async def test_one_of_two_writers_wins(fleet, file):
    before = await fleet.files.read("node", str(file))
    results = await asyncio.gather(*(fleet.files.write(before, data) for data in (b"0", b"1")), return_exceptions=True)
    winner = int(file.read_bytes())
    assert (results[winner], results[1 - winner].code) == (True, "changed")


@pytest.mark.invariant
async def test_read_only_mode_only_reads(fleet, file):
    fleet.settings = replace(fleet.settings, guard=GuardSettings(read_only=True))
    content = await fleet.files.read("node", str(file))
    with pytest.raises(UsageError):
        await fleet.files.write(content, NEW)
    assert content.data == file.read_bytes() == OLD


async def test_refusals(fleet, file):
    os.mkfifo(pipe := file.with_name("pipe"))
    (loop := file.with_name("loop")).symlink_to("loop")
    os.truncate(file, 1 << 33)
    cases = {pipe: "pipe", "/dev/zero": "device", loop: "too many levels", "/proc/version": "kernel", file: "larger"}
    for path, words in (cases | {"none": "no such file", "~": "directory", "a\0": "invalid path"}).items():
        with pytest.raises(FileError, match=words):
            await edit(fleet, path)
    assert (await fleet.files.read("node", "/proc/version")).data.startswith(b"Linux")
    last = await fleet.files.read("node", str(file), part=4095)
    assert (len(last.data), last.more) == (model.PART_SIZE, False)


async def test_long_listing_is_cut_with_a_warning(fleet, monkeypatch):
    monkeypatch.setattr(model, "MAX_ENTRIES", 3)
    listing = await fleet.files.open("node", "/etc")
    assert (len(listing.entries), listing.warning) == (3, "only the first 3 entries are listed")


async def test_compare(fleet, file):
    versions = []
    await fleet.files.compare(["gone", "node", "twin"], str(file), versions.append)
    groups = [(len(group), group[0].digest, group[0].state) for group in model.group_versions(versions)]
    assert groups == [(2, hash_content(OLD), ""), (1, "", "unreachable")]


async def download(fleet, path, destination) -> Path:
    run = DownloadRun(fleet.files, fleet.push, ["node"], str(path), str(destination), None)
    await run.finish()
    assert run.downloads[0].saved and not run.downloads[0].error, run.downloads
    return run.downloads[0].saved


@pytest.mark.invariant
async def test_download_follows_links_and_never_overwrites(fleet, file, tmp_path, monkeypatch):
    monkeypatch.setattr(model, "PART_SIZE", 8)
    (link := file.with_name("link")).symlink_to(file)
    first = await download(fleet, link, tmp_path / "out")
    file.write_bytes(NEW)
    second = await download(fleet, link, tmp_path / "out")
    assert [(one.name, one.read_bytes()) for one in (first, second)] == [("link", OLD), ("link.1", NEW)]
    assert os.listdir(tmp_path / "out") == ["node"]


@pytest.mark.needs("rsync")
@pytest.mark.parametrize("name", ["a\\b/[c] *\\\udcff\n", "[a]/b\\c"])
async def test_download_of_a_directory_with_wildcards(fleet, file, tmp_path, name):
    shutil.copytree(file.parent, tmp_path / name)
    assert (await download(fleet, tmp_path / name, tmp_path / "out") / file.name).read_bytes() == OLD
