"""What goes along with a project and how its output is shown."""

import io
import itertools
import os
import random
import subprocess
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest

from gridtui.cli.jobs.live import LivePrinter
from gridtui.errors import InputError, StagingError, UsageError
from gridtui.jobs import secrets
from gridtui.jobs.files import projects
from gridtui.jobs.files.checkpoints import format_globs
from gridtui.jobs.files.streams import StreamSplitter
from gridtui.jobs.model import Needs, Sandbox, SandboxLevel, Spec
from gridtui.jobs.runner.wire import parse_report
from gridtui.jobs.sandbox.hints import explain_failure, explain_throttling
from gridtui.jobs.spec.parsers import suggest_command_name
from gridtui.jobs.staging.ignore import walk_project
from gridtui.jobs.workspaces import uv
from gridtui.jobs.workspaces.hints import suggest_command
from tests.programs import need


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())


def list_sent(folder):
    return {name for name, entry in walk_project(str(folder)) if not entry.is_dir()}


@pytest.mark.needs("git")
@pytest.mark.parametrize("start", ["", "src"])
def test_the_ignored_files_are_gits(tmp_path, start):
    rules = {
        ".gitignore": "\ufeff*.log\r\n!keep.log\r\n/top\r\nbuild/\r\n# note\r\n\\#hash\r\ndocs/**/*.pdf\r\n[\r\n!\r\n",
        "src/.gitignore": "!debug.log\ndata/*\n!data/small\n",
    }
    names = (
        "a.log keep.log top src/top build/keep.log src/build #hash docs/a/b.pdf "
        "src/debug.log src/x.log src/data/big src/data/small"
    )
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    write(tmp_path, rules | dict.fromkeys([*names.split(), "src/private"], "") | {".git/info/exclude": "private"})
    listed = subprocess.check_output(["git", "ls-files", "-oz", "--exclude-standard"], cwd=tmp_path / start, text=True)
    assert list_sent(tmp_path / start) == set(listed.split("\0")[:-1])


@pytest.fixture
def git(tmp_path, monkeypatch):
    need("git")
    config = f"[core]\nexcludesFile = {tmp_path}/global\n[user]\nname = t\nemail = t@example.net\n"
    write(tmp_path, {"config": config, "global": ".env\n.idea/\n"})
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "config"))
    return lambda folder, *words: subprocess.check_output(["git", *words], cwd=folder, text=True).split("\0")[:-1]


@pytest.mark.parametrize("seed", range(12))
def test_a_repository_sends_what_git_lists(tmp_path, git, seed):
    pick = random.Random(seed)
    top = tmp_path / "top"
    folders = ["", "src/", "src/data/", "data/", "data/raw/", ".idea/", ":odd [x]/"]
    names = [folder + name for folder in folders for name in ("x.py", "zx", ".env", "A.LOG", "1.log", "*", "a\nb")]
    patterns = "data/ data/* /data !raw *.log [z-a]x [[:digit:]]* !*/ * !*.py **/raw/** !data/x.py \\* !.env"
    write(
        top,
        dict.fromkeys(names, "")
        | {f"{at}.gitignore": "\n".join(pick.sample(patterns.split(), 3)) for at in folders[:2]},
    )
    git(top, "init", "-q")
    git(top, "config", "core.ignoreCase", pick.choice(["true", "false"]))
    git(top, "--literal-pathspecs", "add", "-f", "src/data/x.py", *pick.sample(names, 4))
    for folder in (top, top / "src"):
        assert list_sent(folder) == set(git(folder, "ls-files", "-coz", "--exclude-standard"))


def test_submodules_and_worktrees_have_their_own_rules(tmp_path, git):
    inner = tmp_path / "inner"
    top = tmp_path / "top"
    tree = tmp_path / "tree"
    for folder, rule in ((inner, "*.o"), (top, "*.c")):
        write(folder, {".gitignore": rule, "old.o": "", "old.c": ""})
        for words in (["init", "-q"], ["add", "-f", "."], ["commit", "-qm", "x"]):
            git(folder, *words)
    git(top, "-c", "protocol.file.allow=always", "submodule", "-q", "add", inner, "lib")
    git(top, "worktree", "add", "-q", tree)
    write(tmp_path, dict.fromkeys(["top/lib/new.o", "top/lib/new.c", "top/.git/info/exclude", "tree/mine"], "mine"))
    git(top, "config", "core.fsmonitor", f"touch {tmp_path}/ran")
    tracked = {".gitignore", "old.o", "old.c"}
    assert list_sent(top) == {*tracked, ".gitmodules", "lib/new.c", *(f"lib/{name}" for name in tracked)}
    assert list_sent(tree) == tracked and not (tmp_path / "ran").exists()
    write(top, {".git/index": "damaged"})
    with pytest.raises(InputError, match=r"cannot ask git .*index"):
        list_sent(top)


def test_gridtuiignore_has_the_last_word_in_a_repository(tmp_path, git):
    top = tmp_path / "top"
    names = "big.bin data/a/x data/a/y .env .idea/x logs/a.log exp/pyvenv.cfg exp/run.py exp/bin/pip .gridtui/x"
    rules = {".gitignore": "data/\n*.log", ".gridtuiignore": "*.bin\n!data/a/x\n!.env"}
    write(top, dict.fromkeys(names.split(), "") | rules)
    git(top, "init", "-q")
    git(top, "add", "big.bin", "exp/run.py")
    folders = {"data", "data/a", "logs", "exp"}
    assert set(dict(walk_project(str(top)))) == {*rules, *folders, "data/a/x", ".env", "exp/run.py"}
    assert list_sent(top / "data") == {"a/x", "a/y"}, "an ignored folder can be a project"


def test_gridtuiignore_overrides_git_and_the_defaults(tmp_path):
    names = "data/x big.bin .git/HEAD env/pyvenv.cfg conda/conda-meta/x wanted/pyvenv.cfg __pycache__/x"
    rules = {".gitignore": "data\n[z-a]x", ".gridtuiignore": "!data\r\n*.bin\r\n!wanted\r\n".encode("utf-16")}
    write(tmp_path, dict.fromkeys(names.split(), "") | rules)
    os.mkfifo(tmp_path / "pipe")
    assert list_sent(tmp_path) == {*rules, "data/x", "wanted/pyvenv.cfg"}


def test_the_home_is_not_sent_and_an_ignored_checkpoint_is(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    write(tmp_path, {"home/project/.gitignore": "*.pt", "home/project/a.pt": ""})
    for folder, names in (("", []), ("home", []), ("home/project", ["a.pt", "."])):
        spec = projects.prepare_project(Spec("x", project=str(tmp_path / folder), checkpoints=("*.pt",)), False)
        assert [one.name for one in spec.inputs] == names


def test_streams_are_split_wherever_the_chunks_end():
    log = b"a\x1b\x1b_gridtui:2\x1b\\b\x1b_\x1b_gridtui:1\x1b\\c\x1b_grid"
    for seed in range(50):
        splitter = StreamSplitter()
        found = [b"", b""]
        cuts = [0, *sorted(random.Random(seed).sample(range(1, len(log)), seed % 20)), len(log), len(log)]
        for begin, end in itertools.pairwise(cuts):
            for is_stderr, data in splitter.feed(log[begin:end]):
                found[is_stderr] += data
        assert found == [b"a\x1bc\x1b_grid", b"b\x1b_"]


def test_live_output_keeps_progress_bars_but_no_control_sequences():
    stream = io.TextIOWrapper(io.BytesIO(), "utf-8")
    printer = LivePrinter(stream)
    for byte in "\x1b[32m5%\r█\x1b[A\t\x1b]0;x\x07\u202e\n\x1b".encode():
        printer.write(bytes([byte]))
    printer.write(b"")
    assert stream.buffer.getvalue().decode() == "5%\r█\t·]0;x··\n·"


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("hostname; nproc", "hostname"),
        ("i=0; while true; do work $i; done", "work"),
        ("cd src && N='a b' python3 train.py --lr=1", "train.py"),
        ("for f in *; do /opt/bin/convert $f; done", "convert"),
        (". ~/venv/bin/activate; python -m pytest 2>&1", "python"),
        ("x=$(date +%s); (make)>log", "make"),
        ("true", "true"),
        ("i=0", ""),
    ],
)
def test_a_job_is_named_after_its_program(command, name):
    assert suggest_command_name(command) == name


@pytest.mark.parametrize(
    ("line", "option"),
    [
        (
            "/home/a/.local/state/gridtui/jobs/spool/k/cmd: 2: .: cannot open /home/a/venv/bin/activate: No such file",
            "--mount DIR,",
        ),
        ("python3: can't open file '/var/spool/k/work/train.py': [Errno 2] No such file or directory", "--input"),
        ("curl: (6) Could not resolve host: example.net", "--network"),
        ("OSError: [Errno 30] Read-only file system: '/data/x'", "--mount DIR:rw"),
        ("ZeroDivisionError", ""),
    ],
)  # fmt: skip
def test_a_failure_that_the_sandbox_explains_names_the_option(line, option):
    hint = explain_failure(Spec("x"), SandboxLevel.BWRAP, line.encode())
    assert option in hint and bool(hint) == bool(option)
    assert explain_failure(Spec("x"), SandboxLevel.PLAIN, line.encode()) == ""
    assert "--network" not in explain_failure(
        Spec("x", sandbox=Sandbox(network=True)), SandboxLevel.BWRAP, line.encode()
    )


@pytest.mark.parametrize(
    ("line", "level", "project", "fix"),
    [
        ("1: uv: not found", SandboxLevel.BWRAP, "", "--mount DIR and its full path, or gridtui run"),
        ("line 1: uv: command not found", SandboxLevel.PLAIN, "", "its full path, or gridtui run"),
        ("line 1: uv: command not found", SandboxLevel.PLAIN, "/p", ""),
        (
            "1: source: not found\nsh: 2: python: not found",
            SandboxLevel.PLAIN,
            "",
            "write `. ./FILE`, or begin a script with #!/bin/bash",
        ),
    ],
)
def test_a_missing_command_gets_a_hint(line, level, project, fix):
    hint = explain_failure(Spec("x", project=project), level, f"/home/a/spool/k/cmd: {line}".encode())
    assert hint.partition("fix: ")[2] == fix


def test_a_double_star_becomes_globs_of_the_shell():
    assert format_globs(["a/**/*.pt"]).split()[:3] == ["a/*.pt", "a/*/*.pt", "a/*/*/*.pt"]


@pytest.mark.parametrize(("cpus", "seconds", "is_named"), [(1, 55, True), (1, 1, False), (2, 55, False)])
def test_throttling_by_the_default_is_named(cpus, seconds, is_named):
    report = parse_report(b"0123abcd.1.-.1 ended exit=0 cause=exit took=6000 throttled=%d why=" % seconds, "a")
    assert ("--cpus" in explain_throttling(Spec("x", needs=Needs(cpus=cpus)), report)) == is_named


@pytest.mark.parametrize(
    ("content", "values"),
    [
        (
            b"A=1\n\n# note\nexport B = two words # note\nC=\nD=a#b\nE= # note",
            {"A": "1", "B": "two words", "C": "", "D": "a#b", "E": ""},
        ),
        (b'\xef\xbb\xbfA=\'$x \\n # y\'\r\nB="1\\n\\"2\n3"\r\n', {"A": "$x \\n # y", "B": '1\n"2\n3'}),
        ("A=ü\r\n".encode("utf-16"), {"A": "ü"}),
        (b"A=1\nhunter2\n", "line 2"),
        (b"A='hunter2\n", "line 1"),
    ],
)
def test_secret_files_are_read_as_people_save_them(tmp_path, content, values):
    write(tmp_path, {"env": content})
    if isinstance(values, dict):
        assert secrets.read_file(tmp_path / "env") == values
    else:
        with pytest.raises(UsageError, match=values) as caught:
            secrets.read_file(tmp_path / "env")
        assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "command", "line", "fix"),
    [
        ("uv.lock", "python a.py", "ModuleNotFoundError: No module named 'x'", "-- uv run python a.py"),
        ("uv.lock", "cd t && pytest", "bash: line 1: pytest: command not found", "-- uv run sh -c 'cd t && pytest'"),
        ("uv.lock", "gcc a.c", "bash: gcc: command not found", ""),
        ("uv.lock", "uv run a.py", "ModuleNotFoundError: No module named 'x'", ""),
        (
            "poetry.lock",
            "pytest",
            "zsh:1: command not found: pytest",
            "-- 'uvx poetry install && uvx poetry run pytest'",
        ),
        (
            "requirements.txt",
            "python a.py",
            "sh: 1: python: not found",
            "--requirements requirements.txt -- python a.py",
        ),
        ("package-lock.json", "node a.js", "Error: Cannot find module 'x'", "-- 'npm ci && node a.js'"),
        ("package-lock.json", "node a.js", "Error: Cannot find module './x'", ""),
        ("other", "python a.py", "ModuleNotFoundError: No module named 'x'", ""),
    ],
)
def test_a_lock_file_gives_the_command_that_works(tmp_path, name, command, line, fix):
    write(tmp_path, {name: 'name = "pytest"'})
    assert suggest_command(Spec(command, project=str(tmp_path)), line.encode()).partition("gridtui run ")[2] == fix


def test_uv_with_a_wrong_hash_is_not_stored(tmp_path, monkeypatch):
    wheel = f"uv-{uv.VERSION}-py3-none-musllinux_1_1_x86_64.whl"
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    write(tmp_path, {"uv/index.html": f'<a href="{wheel}#sha256=0">', f"uv/{wheel}": "forged"})
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        monkeypatch.setenv("UV_DEFAULT_INDEX", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with pytest.raises(StagingError, match="wrong hash"):
                uv.prepare_directory("x86_64")
        finally:
            server.shutdown()
    assert not (tmp_path / "gridtui/jobs/uv").exists()
