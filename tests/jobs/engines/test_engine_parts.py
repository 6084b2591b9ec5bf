"""The wrapper, archives and login host that scheduler engines share."""

import io
import os
import shutil
import subprocess
import tarfile

import pytest

from gridtui.errors import EngineError
from gridtui.jobs.engines import archives, wrapper
from gridtui.jobs.engines.login import LoginHost, NodeNames
from gridtui.jobs.model import AttemptKey, Cause, Input, JobId, Needs, Spec, StartRequest
from gridtui.model import Node
from gridtui.settings import SshSettings
from tests.jobs.engines.test_ssh import Nodes

KEY = AttemptKey("c0ffee00", JobId(1, 7), 1)
ODD = "-a 'b\\n\r\n$(c) é"


@pytest.fixture(params=["dash", "bash", "busybox"])
def shell(request):
    return [shutil.which(request.param), *(["sh"] if request.param == "busybox" else [])]


def start(shell, folder, spec):
    requests = [StartRequest(AttemptKey(KEY.queue, JobId(1, 3), 1), spec), StartRequest(KEY, spec, ODD)]
    script = wrapper.build_wrapper(requests)
    assert b"\r\n" not in script
    (folder / "wrapper").write_bytes(script)
    return subprocess.Popen(
        [*shell, "wrapper", "1", "n 1"], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


def finish(process, folder):
    log, _ = process.communicate()
    report = wrapper.parse_report(KEY, "n", (folder / "report").read_bytes())
    assert report.exit == process.returncode
    return log, report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "log", "status", "cause"),
    [
        (Spec("true"), "", 0, Cause.EXIT),
        (Spec('printf %s "$GRIDTUI_JOB $GRIDTUI_NODE $GRIDTUI_ITEM" >&2; exit 3'), f"1.7 n 1 {ODD}", 3, Cause.EXIT),
        (Spec('#!/bin/sh\nprintf %s "$1$A"', arguments="x", env={"A": ODD}), f"x{ODD}", 0, Cause.EXIT),
        (Spec("sleep 600 & echo a; kill 0"), "a\n", 143, Cause.EXIT),
        (Spec("sleep 600 & echo a"), "a\n", 0, Cause.EXIT),
        (Spec("sleep 600", needs=Needs(wall=0.1)), "", 143, Cause.WALL),
        (Spec("printf %032d 1", output_limit=32), f"{1:032}", 0, Cause.EXIT),
        (Spec("printf %099999d 1", output_limit=32), f"{0:030}\n[gridtui: output omitted]\n01", 0, Cause.EXIT),
    ],
)
def test_wrapper(shell, tmp_path, spec, log, status, cause):
    printed, report = finish(start(shell, tmp_path, spec), tmp_path)
    assert (printed.decode(), report.exit, report.cause, report.no_output, report.files) == (
        log,
        status,
        cause,
        not log,
        0,
    )


def test_wrapper_prints_at_once_and_forwards_sigterm(shell, tmp_path):
    process = start(shell, tmp_path, Spec("trap 'echo saved; exit 9' TERM; echo a; sleep 600 & wait"))
    assert process.stdout.readline() == b"a\n"
    process.terminate()
    log, report = finish(process, tmp_path)
    assert (log, report.exit, report.cause) == (b"saved\n", 9, Cause.CANCELLED)


def test_a_project_keeps_its_times_and_what_it_writes_above_itself(shell, tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "source").touch()
    os.utime(project / "source", (0, 1234567890))
    spec = Spec("cp -p source ../report", project=str(project), inputs=(Input(str(project), "."),))
    with (tmp_path / "inputs.tar").open("wb") as stream:
        archives.pack_inputs(spec, stream)
    assert finish(start(shell, tmp_path, spec), tmp_path)[1].files == 1
    packed = subprocess.check_output([*shell, "-c", archives.build_pack_script([".*"])], cwd=tmp_path / "work")
    archives.unpack_outputs(io.BytesIO(packed), [".*"], tmp_path / "into")
    assert (tmp_path / "into/.gridtui-parent/report").stat().st_mtime == 1234567890


def test_files_travel_in_and_out(shell, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / ODD).write_text("text")
    command = "cp -R data out; mkdir out/empty; ln out/-* out/twin; ln -s twin out/link; ln -s /etc out/bad; : >left"
    spec = Spec(command, inputs=(Input(str(tmp_path / "data"), "data"),))
    with (tmp_path / "inputs.tar").open("wb") as stream:
        archives.pack_inputs(spec, stream)
    assert finish(start(shell, tmp_path, spec), tmp_path)[1].files == 5
    assert "left" in wrapper.parse_files((tmp_path / "report").read_bytes()).names
    packed = subprocess.check_output([*shell, "-c", archives.build_pack_script(["o?t"])], cwd=tmp_path / "work")
    names = archives.unpack_outputs(io.BytesIO(packed), ["o?t"], tmp_path / "into")
    assert names == (f"out/{ODD}", "out/empty/", "out/link", "out/twin")
    assert {(tmp_path / "into" / name).read_text() for name in names if name[-1] != "/"} == {"text"}


def test_an_archive_cannot_write_outside(tmp_path):
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        kinds = {"link": tarfile.SYMTYPE, "hard": tarfile.LNKTYPE, "pipe": tarfile.FIFOTYPE}
        for name in (*kinds, "link/a", "x/../../../a", f"{tmp_path}/a", "good"):
            member = tarfile.TarInfo(name)
            member.type, member.linkname, member.mode = kinds.get(name, tarfile.REGTYPE), str(tmp_path), 0o4755
            archive.addfile(member)
    assert archives.unpack_outputs(stream, ["*"], tmp_path / "into") == ("good",)
    assert not (tmp_path / "a").exists() and os.listdir(tmp_path / "into") == ["good"]
    assert not (tmp_path / "into" / "good").stat().st_mode & 0o4000


async def test_login_host():
    nodes = Nodes({}, SshSettings())
    login = LoginHost(nodes, "slurm", "", "sh")
    data = os.urandom(3 << 20)
    copy = io.BytesIO()
    try:
        assert (await login.run('printf %s "$1"', ODD)).stdout == ODD.encode()
        await login.transfer("cat", source=io.BytesIO(data), target=copy)
        assert copy.getvalue() == data
        with pytest.raises(EngineError, match="full"):
            await login.transfer("echo full >&2; exit 1", source=io.BytesIO(data))
    finally:
        await login.close()
    with pytest.raises(EngineError, match="no login node for slurm"):
        await LoginHost(nodes, "slurm", "", "no-such-program").find()


@pytest.mark.parametrize(
    ("name", "others", "ours"),
    [
        ("a", (), "a"),
        ("A.lab", (), "a"),
        ("x", ("10.0.0.1",), "a"),
        ("b", (), "b.lab"),
        ("b.other", (), "b.other"),
        ("x", ("10.0.0.9",), "x"),
        ("x", ("gateway",), "x"),
    ],
)
def test_node_names(name, others, ours):
    inventory = {
        one: Node(one, address) for one, address in {"a": "10.0.0.1", "b.lab": "gateway", "c": "gateway"}.items()
    }
    names = NodeNames(inventory, {name: others})
    assert (names.to_inventory(name), names.to_scheduler(ours)) == (ours, name)
