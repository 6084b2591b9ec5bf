"""What a transfer as root does to owners, modes and links. The model is cp(1)."""

import os
import struct
import subprocess
from functools import partial

import pytest

from gridtui.errors import UsageError
from gridtui.push import Direction, SftpMode, TransferOptions, TransferPlan, TransferRun, existing
from gridtui.push.precheck import push as push_precheck
from gridtui.push.precheck import script as precheck_script
from gridtui.push.precheck import survey
from gridtui.ssh import Pool

from .conftest import needs_rsync
from .trees import read_attributes

pytestmark = [pytest.mark.slow, needs_rsync, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

LAPTOP = (1000, 1000)
SERVICE = (33, 34)


@pytest.fixture(params=[SftpMode.NEVER, SftpMode.ONLY], ids=["rsync", "sftp"])
def transfer(request, server):
    async def transfer(source, destination, direction=Direction.PUSH, **options):
        sources = source if isinstance(source, list) else [source]
        plan = TransferPlan(tuple(map(str, sources)), str(destination), direction, TransferOptions(**options))
        async with Pool(server.settings()) as pool:
            run = TransferRun(plan, [server.node("n")], server.settings(), pool=pool, sftp=request.param)
            return (await run.finish())["n"]

    return transfer


only_rsync = pytest.mark.parametrize("transfer", [SftpMode.NEVER], indirect=True)


def create(path, owner=(0, 0), mode=0o644, text="old"):
    """Create a file, or a directory if `text` is None."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if text is None:
        path.mkdir()
    else:
        path.write_text(text)
    os.chown(path, *owner)
    path.chmod(mode)
    return path


def link(path, target, uid=0):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
    os.lchown(path, uid, uid)
    return path


def describe_tree(top):
    paths = (top, *top.rglob("*"))
    return {path.relative_to(top): (read_attributes(path), path.is_file() and path.read_text()) for path in paths}


@pytest.fixture
def source(tmp_path):
    top = create(tmp_path / "source", LAPTOP, 0o775, None)
    for name in ("data", "shared", "new"):
        create(top / name, LAPTOP, 0o775, None)
    for name in ("app.conf", "secret", "data/a b\nc", "data/added", "shared/root", "shared/added", "new/file"):
        create(top / name, LAPTOP, 0o664, "newer")
    create(top / "program", LAPTOP, 0o4775, "newer")
    return top


def create_target(top):
    create(top, (0, 34), 0o750, None)
    create(top / "app.conf", (0, 34), 0o640)
    create(top / "secret", (0, 0), 0o600)
    create(top / "data", SERVICE, 0o700, None)
    create(top / "data/a b\nc", SERVICE, 0o600)
    create(top / "shared", (0, 50), 0o2775, None)
    create(top / "shared/root")
    return top


@pytest.mark.parametrize(("name", "to"), [("/.", ""), ("", ""), ("/app.conf", ""), ("/secret", "/app.conf")])
async def test_the_result_is_that_of_cp(transfer, source, tmp_path, name, to):
    ours = create_target(tmp_path / "ours")
    theirs = create_target(tmp_path / "theirs")
    result = await transfer(f"{source}{name}", f"{ours}{to}")
    assert result.ok, result
    subprocess.run(["cp", "-r", f"{source}{name}", f"{theirs}{to}"], check=True, umask=0o022)  # noqa: ASYNC221
    assert describe_tree(ours) == describe_tree(theirs)
    assert result.files == sum(text == "newer" for _, text in describe_tree(ours).values())


@only_rsync
@pytest.mark.parametrize(
    ("options", "replaced", "added"),
    [
        ({"chown": "7"}, (7, 34, 0o600), (7, 0, 0o644)),
        ({"chown": ":8"}, (33, 8, 0o600), (0, 8, 0o644)),
        ({"chmod": "D755"}, (33, 34, 0o600), (0, 0, 0o664)),
        ({"chmod": "Fg+r,g-w"}, (33, 34, 0o640), (0, 0, 0o644)),
        ({"chmod": "Fua+r,g-w"}, (33, 34, 0o644), (0, 0, 0o644)),
        ({"delete": True, "filters": ("--exclude=secret",)}, (33, 34, 0o600), (0, 0, 0o644)),
    ],
)
async def test_options_change_only_what_they_name(transfer, source, tmp_path, options, replaced, added):
    target = create_target(tmp_path / "target")
    assert (await transfer(f"{source}/", target, **options)).ok
    assert read_attributes(target / "data/a b\nc") == replaced
    assert read_attributes(target / "data/added") == added
    assert (await transfer(f"{source}/", target, dry_run=True, **options)).changes == ()


async def test_a_pull_gives_nobody_rights_here(transfer, source, tmp_path):
    assert (await transfer(source, tmp_path / "out", Direction.PULL)).ok
    assert read_attributes(tmp_path / "out/n/source") == (0, 0, 0o775)
    assert read_attributes(tmp_path / "out/n/source/program") == (0, 0, 0o775)


@only_rsync
async def test_a_pull_notices_a_change_within_one_second(transfer, tmp_path):
    counter = tmp_path / "counter"
    for step in (1, 2):
        counter.write_text(str(step))
        os.utime(counter, (1e9, 1e9 + step / 10))
        assert (await transfer(counter, tmp_path / "out", Direction.PULL)).files == 1
        assert (tmp_path / "out/n/counter").read_text() == str(step)
    assert (await transfer(counter, tmp_path / "out", Direction.PULL)).files == 0


async def test_a_pull_keeps_local_modes(transfer, source, tmp_path):
    pulled = tmp_path / "out/n/source"
    assert (await transfer(source, tmp_path / "out", Direction.PULL)).ok
    for name, mode in {"data": 0o700, "secret": 0o600, "app.conf": 0o600, "data/added": 0o640}.items():
        (pulled / name).chmod(mode)
    (source / "app.conf").write_text("the newest")
    (source / "data/added").chmod(0o775)
    assert (await transfer(source, tmp_path / "out", Direction.PULL)).files == 1
    modes = [read_attributes(pulled / name)[2] for name in ("data", "secret", "app.conf", "data/added", "new/file")]
    assert modes == [0o700, 0o600, 0o600, 0o750, 0o664]


@pytest.mark.parametrize(
    ("name", "to", "linked", "points_to"),
    [
        ("app.conf", "resolv.conf", "resolv.conf", "file"),
        ("app.conf", "", "app.conf", "nowhere"),
        ("", "", "data/added", "file"),
        ("", "", "data", "."),
    ],
)
async def test_a_link_is_named_and_not_replaced(transfer, source, tmp_path, name, to, linked, points_to):
    target = tmp_path / "target"
    real = create(tmp_path / "real/file").parent
    path = link(target / linked, real / points_to)
    before = describe_tree(target), describe_tree(real)
    result = await transfer(f"{source}/{name}", f"{target}/{to}")
    assert f"{path} is a link to {real / points_to};" in result.error
    assert (describe_tree(target), describe_tree(real)) == before


async def test_a_link_replaces_a_link(transfer, tmp_path):
    current = link(tmp_path / "target/current", "1")
    assert (await transfer(link(tmp_path / "current", "2"), current.parent)).ok
    assert os.readlink(current) == "2"


@pytest.mark.parametrize("direction", Direction)
async def test_a_source_that_is_a_link_gets_a_warning(transfer, tmp_path, direction):
    source = link(tmp_path / "source/os-release", "../real")
    result = await transfer(source, f"{tmp_path}/out/", direction)
    assert result.warning.startswith(f"{source} is a link, and is copied as a link")
    assert (await transfer(source.parent, f"{tmp_path}/out/", direction)).warning == ""


@pytest.mark.parametrize("path", ["theirs", "theirs/", "theirs/sub/new", "ours/sub"])
async def test_root_writes_through_no_link_of_another_user(transfer, source, tmp_path, path):
    real = create(tmp_path / "real/sub/file").parents[1]
    link(tmp_path / "ours", link(tmp_path / "theirs", "real", uid=12345))
    before = describe_tree(real)
    result = await transfer(source / "app.conf", f"{tmp_path}/{path}")
    assert f"root would follow {tmp_path}/theirs" in result.error
    assert describe_tree(real) == before


@pytest.mark.parametrize(("path", "is_refused"), [("theirs/", True), ("th*/file", True), ("theirs", False)])
async def test_root_reads_through_no_link_of_another_user(transfer, tmp_path, path, is_refused):
    link(tmp_path / "theirs", create(tmp_path / "real/file").parent, uid=12345)
    result = await transfer(f"{tmp_path}/{path}", tmp_path / "out", Direction.PULL)
    assert (f"root would follow {tmp_path}/theirs" in result.error) is is_refused
    assert result.ok is not is_refused


@pytest.mark.parametrize(("compared_bytes", "milliseconds"), [(existing.COMPARED_BYTES, 100), (0, 900)])
async def test_a_change_with_the_same_size_and_second(transfer, tmp_path, monkeypatch, compared_bytes, milliseconds):
    monkeypatch.setattr(push_precheck, "COMPARED_BYTES", compared_bytes)
    new = create(tmp_path / "new", text="new")
    old = create(tmp_path / "old", text="old")
    os.utime(old, (5.1, 5.1005))
    os.utime(new, (5, 5.0005 + milliseconds / 1000))
    assert (await transfer(new, old)).files == 1
    assert old.read_text() == "new"
    assert (await transfer(new, old)).files == 0


async def test_a_file_with_only_a_new_time_is_not_replaced(transfer, tmp_path):
    new = create(tmp_path / "new", text="same")
    old = create(tmp_path / "old", text="same")
    os.utime(old, (5, 5))
    inode = old.stat().st_ino
    result = await transfer(new, old)
    is_kept = old.stat().st_ino == inode
    assert result.ok and is_kept == (result.via == "rsync")


async def test_a_pull_into_a_file_is_refused(transfer, tmp_path):
    file = create(tmp_path / "file")
    with pytest.raises(UsageError, match="is not a directory"):
        await transfer(file, file, Direction.PULL)


ACL_ENTRIES = ((0x01, 6, -1), (0x02, 6, 1000), (0x04, 0, -1), (0x10, 6, -1), (0x20, 0, -1))
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)
"""user::rw, user:1000:rw, group::---, mask::rw, other::---, as Linux stores it."""


def read_extended(top):
    return {path.name: {key: os.getxattr(path, key) for key in os.listxattr(path)} for path in top.rglob("*")}


@pytest.mark.parametrize(("name", "to"), [("/.", ""), ("/secret", "/app.conf")])
async def test_acls_and_attributes_stay_as_with_cp(transfer, source, tmp_path, name, to):
    ours = create_target(tmp_path / "ours")
    theirs = create_target(tmp_path / "theirs")
    for top in (ours, theirs):
        os.setxattr(top / "app.conf", "system.posix_acl_access", ACL)
        os.setxattr(top / "shared", "system.posix_acl_default", ACL)
        os.setxattr(top / "data/a b\nc", "user.origin", b"vendor")
        create(top / "shared/added")
    result = await transfer(f"{source}{name}", f"{ours}{to}")
    assert result.ok, result
    subprocess.run(["cp", "-r", f"{source}{name}", f"{theirs}{to}"], check=True, umask=0o022)  # noqa: ASYNC221
    assert describe_tree(ours) == describe_tree(theirs)
    assert read_extended(ours) == read_extended(theirs)
    assert (await transfer(f"{source}{name}", f"{ours}{to}")).files == 0


@pytest.mark.parametrize("missing", ["getfattr", "getfattr python3"])
def test_an_acl_is_seen_without_getfattr(tmp_path, missing):
    os.setxattr(path := create(tmp_path / "acl"), "system.posix_acl_access", ACL)
    create(tmp_path / "plain")
    stubs = "command() { false; }\n" + "".join(f"{name}() {{ false; }}\n" for name in missing.split())
    call = ("find_attributes", str(tmp_path), survey._KEPT_ATTRIBUTES, "./acl", "./plain")
    script = stubs.encode() + precheck_script._build_script([call])
    assert subprocess.check_output(["sh"], input=script) == b"%d\n\0" % path.stat().st_ino


@pytest.mark.parametrize("has_acl", [False, True])
async def test_a_snapshot_of_hard_links_keeps_its_content(transfer, tmp_path, has_acl):
    os.link(target := create(tmp_path / "target/a"), tmp_path / "snapshot")
    if has_acl:
        os.setxattr(target, "system.posix_acl_access", ACL)
    result = await transfer(create(tmp_path / "a", text="the new text"), tmp_path / "target")
    assert result.ok != has_acl, result
    assert target.read_text() == ("old" if has_acl else "the new text")
    assert (tmp_path / "snapshot").read_text() == "old"


@pytest.mark.parametrize("direction", Direction)
@pytest.mark.parametrize("names", ["a/d/x b/d/x", "a/d b/d", "a/ b/"])
async def test_two_sources_with_one_name_are_refused(transfer, tmp_path, direction, names):
    first = create(tmp_path / "a/d/x")
    second = create(tmp_path / "b/d/x")
    sources = [f"{tmp_path}/{name}" for name in names.split()]
    result = await transfer(sources, f"{tmp_path}/out/", direction)
    assert f"{first} and {second} would get the same name" in result.error
    assert not list(tmp_path.glob("out/*"))


@only_rsync
@pytest.mark.parametrize("name", ["x.log", ".x.log"])
async def test_two_matches_with_one_name_are_refused(transfer, tmp_path, name):
    first = create(tmp_path / "a" / name)
    second = create(tmp_path / "b" / name)
    result = await transfer(f"{tmp_path}/*/*.log", tmp_path / "out", Direction.PULL)
    assert f"{first} and {second} would get the same name" in result.error


@only_rsync
@pytest.mark.parametrize("direction", Direction)
async def test_directories_merge_if_the_common_file_is_excluded(transfer, tmp_path, direction):
    for name in ("a/d/x", "a/d/1", "b/d/x", "b/d/2"):
        create(tmp_path / name)
    result = await transfer([tmp_path / "a/d", tmp_path / "b/d"], tmp_path / "out", direction, filters=("--exclude=x",))
    assert (result.error, result.files) == ("", 2)


@pytest.mark.parametrize("direction", Direction)
@pytest.mark.parametrize(("old", "new"), [("file", "directory"), ("file", "link"), ("directory", "file")])
async def test_another_type_replaces_nothing(transfer, tmp_path, direction, old, new):
    makers = {"file": create, "directory": lambda path: create(path, text=None), "link": lambda path: link(path, "x")}
    target = tmp_path / "out/n"
    makers[new](tmp_path / "source/d/b")
    create(tmp_path / "source/a")
    path = makers[old](target / "d/b")
    before = describe_tree(target)
    destination = target if direction is Direction.PUSH else target.parent
    result = await transfer(f"{tmp_path}/source/", destination, direction)
    assert f"a {new} would replace the {old} {path};" in result.error
    assert describe_tree(target) == before


@only_rsync
@pytest.mark.parametrize("direction", Direction)
@pytest.mark.parametrize("mode", [0o755, 0o711], ids=["one pass", "two passes"])
async def test_delete_allows_another_type(transfer, tmp_path, direction, mode):
    create(tmp_path / "source/a/b")
    target = create(tmp_path / "out/n/a").parent
    target.chmod(mode)
    plan = {"direction": direction, "delete": True, "dry_run": True}
    assert (await transfer(f"{tmp_path}/source/", target if direction is Direction.PUSH else target.parent, **plan)).ok
    destination = target if direction is Direction.PUSH else target.parent
    assert (await transfer(f"{tmp_path}/source/", destination, direction, delete=True)).ok
    assert (target / "a/b").is_file()


@only_rsync
@pytest.mark.parametrize("excluded", ["--exclude=*.log", "--filter=P *.log"])
@pytest.mark.parametrize("name", ["a", "a[1]\\"])
async def test_a_file_does_not_replace_a_directory_with_excluded_files(transfer, tmp_path, excluded, name):
    create(tmp_path / "source" / name, LAPTOP)
    precious = create(tmp_path / "target" / name / "precious.log")
    create(precious.with_name("stale"))
    (tmp_path / "target").chmod(0o711)  # so that the push takes two passes
    push = partial(transfer, f"{tmp_path}/source/", tmp_path / "target", delete=True, filters=(excluded,))
    assert f"cannot replace the directory {name}: it is not empty" in (await push()).error
    assert precious.exists()
    precious.rename(precious.with_name("stale"))
    assert (await push()).ok
    assert precious.parent.is_file()


@only_rsync
@pytest.mark.parametrize(
    "rule", ["--exclude=uploads/", "--exclude=/uploads/", "--filter=P uploads", "--filter=:- .rules"]
)
@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize("mode", [0o755, 0o711], ids=["same mode", "other mode"])
async def test_an_excluded_directory_is_never_replaced(transfer, tmp_path, rule, is_link, mode):
    for side in ("source", "target"):
        create(tmp_path / side / ".rules", text="uploads/\n")
    if is_link:
        link(tmp_path / "source/uploads", "../shared")
    else:
        create(tmp_path / "source/uploads")
    precious = create(tmp_path / "target/uploads/photo")
    (tmp_path / "target").chmod(mode)
    result = await transfer(f"{tmp_path}/source/", tmp_path / "target", delete=True, filters=(rule,), careful=False)
    assert "cannot replace the directory uploads" in result.error
    assert precious.exists()


@only_rsync
@pytest.mark.parametrize("pattern", ["uploads/", "/uploads/*", "uploads/**"])
@pytest.mark.parametrize("mode", [0o755, 0o711], ids=["one pass", "two passes"])
async def test_a_link_in_the_place_of_an_excluded_directory_stays(transfer, tmp_path, pattern, mode):
    create(tmp_path / "source/new")
    create(tmp_path / "target/stale")
    link(tmp_path / "target/uploads", "../shared")
    (tmp_path / "target").chmod(mode)
    assert (
        await transfer(f"{tmp_path}/source/", tmp_path / "target", delete=True, filters=(f"--exclude={pattern}",))
    ).ok
    assert sorted(os.listdir(tmp_path / "target")) == ["new", "uploads"]


@only_rsync
@pytest.mark.parametrize("source", ["source/", "source", "source/file"])
async def test_a_new_destination_gets_the_options_or_a_warning(transfer, tmp_path, source):
    create(tmp_path / "source/file")
    result = await transfer(f"{tmp_path}/{source}", f"{tmp_path}/new/", chown="33", chmod="D700")
    info = (tmp_path / "new").stat()
    is_applied = (info.st_uid, info.st_mode & 0o777) == (33, 0o700)
    assert result.ok and is_applied != ("do not apply to the new directory" in result.warning), result


@only_rsync
async def test_a_pull_keeps_an_excluded_directory(transfer, tmp_path):
    link(tmp_path / "source/notes", "../shared")
    precious = create(tmp_path / "out/n/notes/mine")
    pull = partial(transfer, f"{tmp_path}/source/", tmp_path / "out", Direction.PULL, delete=True)
    assert "a link would replace the directory" in (await pull(filters=("--exclude=notes/",))).error
    assert (await pull(filters=("--exclude=notes",))).ok
    assert precious.exists()


@only_rsync
async def test_a_link_replaces_a_directory_only_after_a_confirmation(transfer, tmp_path):
    create(tmp_path / "source/index.html")
    link(tmp_path / "source/app/uploads", "../shared")
    precious = create(tmp_path / "target/app/uploads/photo")
    push = partial(transfer, f"{tmp_path}/source/", tmp_path / "target", delete=True)
    assert "source/app/uploads is a link" in (await push()).error
    assert precious.exists()
    assert (await push(careful=False)).ok
    assert precious.parent.is_symlink()


@pytest.mark.parametrize("name", ["run[1]", "run?", "r*", "[a-z]un1"])
@pytest.mark.parametrize("ending", ["", "/", "/sub", "/sub/file"])
async def test_the_destination_is_no_pattern(transfer, tmp_path, name, ending):
    for top in ("ours", "theirs"):
        create(tmp_path / top / "run1/sub/file")
        create(tmp_path / top / name / "sub/file")
    source = create(tmp_path / "file", text="newer")
    assert (await transfer(source, f"{tmp_path}/ours/{name}{ending}")).ok
    subprocess.run(["cp", source, f"{tmp_path}/theirs/{name}{ending}"], check=True, umask=0o022)  # noqa: ASYNC221
    assert describe_tree(tmp_path / "ours") == describe_tree(tmp_path / "theirs")


@only_rsync
@pytest.mark.parametrize("name", ["run[1]/", "r*/", "run1/fil?", "run\\[2]/", "r*/file"])
async def test_a_new_destination_that_matches_other_paths_is_refused(transfer, tmp_path, name):
    top = create(tmp_path / "target/run1/file").parents[1]
    create(top / "run[2]/file")
    before = describe_tree(top)
    result = await transfer(create(tmp_path / "file", text="newer"), f"{top}/{name}")
    assert "as a pattern for other paths" in result.error
    assert describe_tree(top) == before
    assert (await transfer(tmp_path / "file", f"{top}/run[3]/")).ok
    assert (top / "run[3]/file").read_text() == "newer"


@only_rsync
@pytest.mark.parametrize("direction", Direction)
@pytest.mark.parametrize(("chown", "error"), [("nosuch:root", "no user nosuch;"), ("root:nosuch", "no group nosuch;")])
async def test_an_unknown_owner_is_refused(transfer, source, tmp_path, direction, chown, error):
    target = create_target(tmp_path / "target")
    before = describe_tree(target)
    assert error in (await transfer(f"{source}/", target, direction, chown=chown)).error
    assert describe_tree(target) == before
    assert (await transfer(f"{source}/", target, direction, chown="daemon:daemon")).ok


@only_rsync
@pytest.mark.parametrize("dry_run", [True, False])
async def test_a_missing_parent_fails_also_in_a_dry_run(transfer, source, tmp_path, dry_run):
    result = await transfer(f"{source}/", tmp_path / "missing/new", dry_run=dry_run)
    assert not result.ok
    assert f"{tmp_path}/missing" in result.error


@only_rsync
async def test_a_source_that_is_both_a_name_and_a_pattern_is_refused(transfer, tmp_path):
    create(tmp_path / "run[1]/meant")
    pull = partial(transfer, destination=tmp_path / "out", direction=Direction.PULL, delete=True)
    assert (await pull(f"{tmp_path}/run[1]/")).ok
    create(tmp_path / "run1/other")
    error = (await pull(f"{tmp_path}/run[1]/")).error
    assert (await pull(error.partition("fix: write ")[2].strip("'"))).ok
    assert os.listdir(tmp_path / "out/n") == ["meant"]


@only_rsync
async def test_the_contents_of_a_private_directory_stay_private_after_a_pull(transfer, tmp_path):
    private = create(tmp_path / "private/result").parent
    private.chmod(0o700)
    for _ in range(2):
        assert (await transfer(f"{private}/", tmp_path / "out", Direction.PULL)).ok
        assert read_attributes(tmp_path / "out/n")[2] == 0o700


@only_rsync
@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ({"chown": "7"}, True),
        ({"chown": ":0"}, True),
        ({"chown": "root:34"}, False),
        ({"chmod": "D700"}, True),
        ({"chmod": "o+X"}, True),
        ({"chmod": "D750,F600"}, False),
        ({"chmod": "go-w"}, False),
    ],
)
async def test_a_destination_that_options_do_not_change_is_named(transfer, source, tmp_path, options, warns):
    target = create_target(tmp_path / "target")
    result = await transfer(f"{source}/", target, **options)
    assert (f"the directory {target} keeps its owner and mode" in result.warning) is warns


async def test_a_file_of_the_kernel_gets_a_warning(transfer, tmp_path):
    assert "/proc/meminfo may arrive empty" in (await transfer("/proc/meminfo", tmp_path, Direction.PULL)).warning
