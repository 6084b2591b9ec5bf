"""Job files: parsing, error positions and round trips."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.errors import SpecError
from gridtui.jobs.model import (
    After,
    AfterCondition,
    Hours,
    Idle,
    Input,
    JobId,
    Mount,
    Needs,
    Sandbox,
    SandboxLevel,
    Spec,
)
from gridtui.jobs.spec import Submission, build_submission, format_yaml
from gridtui.jobs.spec.document import decode_yaml, parse_yaml

HERE = Path("/nowhere")


def only(text: str, folder: Path = HERE) -> Submission:
    (found,) = parse_yaml(text, "jobs.yaml", folder)
    return found


def wrong(text: str, folder: Path = HERE) -> list[str]:
    with pytest.raises(SpecError) as caught:
        parse_yaml(text, "jobs.yaml", folder)
    return [str(caught.value), *map(str, caught.value.others)]


def test_one_job_with_everything(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "a.blend").touch()
    found = only(
        """
name: frames
run: |
  blender -b a.blend -f $GRIDTUI_INDEX
  echo done
array: 1-250:2
after: [12, "13.4:any"]
where: "@render & gpu.mem>=8G"
cpus: 2.5
memory: 8G
gpus: 1
gpu-memory: 6G
disk: 20G
wall: 1:30:00
retries: 2
priority: -5
labels: {project: film, build: 1.10}
env: {COUNTRY: NO, WHEN: 1:30:00, EMPTY: ""}
inputs: [a.blend, "data:assets"]
outputs: ["*.png"]
into: out/{index}
sandbox: bwrap+
network: yes
mounts: ["/textures", "/scratch:/tmp:rw"]
idle: {after: 30m, hours: 22:00-06:00, battery: true, evict: 5m}
pack: on
hold: true
output_limit: 1M
""",
        tmp_path,
    )
    assert found == Submission(
        Spec(
            "blender -b a.blend -f $GRIDTUI_INDEX\necho done\n",
            name="frames",
            labels={"project": "film", "build": "1.10"},
            where="@render & gpu.mem>=8G",
            needs=Needs(2.5, 8 << 30, 1, 6 << 30, 20 << 30, 5400.0),
            sandbox=Sandbox(
                SandboxLevel.BWRAP,
                SandboxLevel.CONTAINER,
                True,
                "",
                (Mount("/textures"), Mount("/scratch", "/tmp", True)),
            ),
            env={"COUNTRY": "NO", "WHEN": "1:30:00", "EMPTY": ""},
            inputs=(Input(str(tmp_path / "a.blend"), "a.blend"), Input(str(tmp_path / "data"), "assets")),
            outputs=("*.png",),
            into=f"{tmp_path}/out/{{index}}",
            retries=2,
            priority=-5,
            idle=Idle(after=1800.0, hours=Hours(1320, 360), battery=True, evict=300.0),
            pack=True,
            output_limit=1 << 20,
        ),
        array=tuple(range(1, 251, 2)),
        after=(After(JobId(12)), After(JobId(13, 4), AfterCondition.ANY)),
        held=True,
    )


def test_several_jobs_are_put_in_order() -> None:
    movie = 'movie: {after: "frames,13", run: m, inputs: [frames]}'
    frames = "frames: {run: f, array: 1-3, outputs: [x], into: frames}"
    log = "log: {after: [frames:any, movie:failed], run: l}"
    found = parse_yaml(f"jobs:\n  {log}\n  {movie}\n  {frames}\n", "jobs.yaml", HERE)
    assert [one.key for one in found] == ["frames", "movie", "log"]
    assert [one.spec.name for one in found] == ["frames", "movie", "log"]
    assert found[2].follows == (("frames", AfterCondition.ANY), ("movie", AfterCondition.FAILED))
    assert found[1].waits_for({"frames": 7}) == (After(JobId(13)), After(JobId(7)))


def test_independent_jobs_keep_their_order() -> None:
    text = "jobs: {a: {run: x}, b: {run: x, after: a}, c: {run: x}, d: {run: x, after: e}, e: {run: x}, f: {run: x}}"
    assert [one.key for one in parse_yaml(text, "jobs.yaml", HERE)] == ["a", "b", "c", "e", "d", "f"]


@pytest.mark.slow
def test_a_long_dependency_chain() -> None:
    jobs = "".join(f"  j{at}: {{run: x, after: j{at + 1}}}\n" for at in range(3000))
    found = parse_yaml(f"jobs:\n{jobs}  j3000: {{run: x}}\n", "jobs.yaml", HERE)
    assert [one.key for one in found] == [f"j{at}" for at in range(3000, -1, -1)]


def test_defaults_and_merged_keys() -> None:
    text = """
defaults: {retries: 2, env: {A: 1, B: 2}, array: 1-3, idle: true}
jobs:
  a: &a {run: a, env: {B: 3}}
  b: {<<: *a, run: b, retries: 0, each: [x, y], idle: false}
"""
    a, b = parse_yaml(text, "jobs.yaml", HERE)
    assert (a.spec.retries, a.spec.env, a.array, a.spec.idle) == (2, {"A": "1", "B": "3"}, (1, 2, 3), Idle())
    assert (b.spec.command, b.spec.retries, b.array, b.each, b.spec.idle) == ("b", 0, (), ("x", "y"), None)
    assert b.spec.env == {"A": "1", "B": "3"}


def test_a_command_list_is_quoted() -> None:
    assert only("run: [cp, a b, $HOME]").spec.command == "cp 'a b' '$HOME'"


def test_a_list_of_jobs_and_a_script(tmp_path: Path) -> None:
    (tmp_path / "train.sh").write_text("#!/bin/sh\necho hello\n")
    (tmp_path / "items").write_text("a\r\n\nb c\n")
    text = "jobs:\n- {name: one, script: train.sh}\n- {run: x, each: items}\n"
    one, two = parse_yaml(text, str(tmp_path / "jobs.yaml"))
    assert one.spec.command == "#!/bin/sh\necho hello\n"
    assert two.each == ("a", "b c") and two.spec.name == "job-2"


def test_a_local_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FROM_HERE", "it")
    assert only("{run: x, env: {FROM_HERE: }}").spec.env == {"FROM_HERE": "it"}


@pytest.mark.parametrize(
    ("text", "errors"),
    [
        ("", ["jobs.yaml: empty job file; write `jobs:`, or a single job with `run:`"]),
        ("jobs: {}\n", ["jobs.yaml:1:7: no jobs defined"]),
        ("- run: x\n", ["jobs.yaml:1:1: a job file must be a mapping, not a list; write `key: value`"]),
        ("name: x\n", ["jobs.yaml:1:1: a job needs `run` or `script`"]),
        ("{run: x, script: y}\n", ["jobs.yaml:1:1: cannot combine `run` and `script`"]),
        ("run: x\nmemery: 8G\n", ["jobs.yaml:2:1: unknown job field `memery`; did you mean `memory`?"]),
        ("run: x\ninput: [a]\n", ["jobs.yaml:2:1: unknown job field `input`; did you mean `inputs`?"]),
        (
            "run: x\nmemory: 8Q\nwall: 1:30\n",
            [
                "jobs.yaml:2:9: invalid size `8Q`; try `500M`, `8G`, `1.5T`",
                "jobs.yaml:3:7: invalid duration `1:30`: hours and minutes or minutes and seconds? write "
                "`1h30m`, `1m30s` or `1:30:00`; try `90s`, `2h`, `1d`",
            ],
        ),
        ("run: x\nwhere: 'a & & b'\n", ["jobs.yaml:2:13: a node set or a condition is missing here"]),
        ("run: x\nnetwork: maybe\n", ["jobs.yaml:2:10: `network`: invalid truth value `maybe`; try `true`, `false`"]),
        ("run: x\nrun: y\n", ["jobs.yaml:2:1: duplicate key `run`"]),
        ("run: x\nidle: {ours: 9-17}\n", ["jobs.yaml:2:8: unknown `idle` field `ours`; did you mean `hours`?"]),
        (
            "run: x\nenv: {GRIDTUI_X: 1}\n",
            ["jobs.yaml:2:7: cannot set GRIDTUI_X; names that start with GRIDTUI_ are reserved"],
        ),
        ("run: x\nenv: [A=1]\n", ["jobs.yaml:2:6: `env` must be a mapping, not a list; write `key: value`"]),
        ("run: x\nname: [a]\n", ["jobs.yaml:2:7: `name` must be text, not a list"]),
        ("run: x\nname:\n", ["jobs.yaml:2:6: `name` has no value"]),
        ("run: !vault x\n", ["jobs.yaml:1:6: unsupported tag `!vault`"]),
        ("run: x\ninputs: [nothing.txt]\n", ["jobs.yaml:1:1: the input /nowhere/nothing.txt does not exist"]),
        ("run: x\ninto: out\n", ["jobs.yaml:1:1: `into` needs `outputs`; add a pattern such as `*.png`"]),
        (
            "run: x\nimage: a\nsandbox: bwrap\n",
            ["jobs.yaml:1:1: an image needs the container sandbox; remove the image or the sandbox"],
        ),
        (
            "run: x\nsandbox: container\n",
            ["jobs.yaml:1:1: a container needs an image; name one with `image`: docker.io/library/debian:12"],
        ),
        ("run: x\ngpu-memory: 1G\n", ["jobs.yaml:1:1: `gpu-memory` needs `gpus`; set the number of GPUs"]),
        ("run: x\narray: 1-3\neach: [a]\n", ["jobs.yaml:1:1: cannot combine `array`, `each` and `grid`; use only one"]),
        ("run: x\neach: []\n", ["jobs.yaml:2:7: the array has no items; each non-empty line is an item"]),
        (
            "run: x\noutputs: ['../*']\n",
            [
                "jobs.yaml:2:11: invalid output pattern `../*`; use a printable path relative to the job "
                "directory, without `..`"
            ],
        ),
        ("jobs:\n  a: {run: x, after: c}\n  abc: {run: x}\n", ["jobs.yaml:2:22: unknown job `c`; choose from a, abc"]),
        ("jobs:\n  a: {run: x, after: b}\n  b: {run: x, after: a}\n", ["jobs.yaml:2:6: circular dependency: `a`, `b`"]),
        ("jobs:\n  a: {run: x, after: a}\n", ["jobs.yaml:2:6: circular dependency: `a`"]),
        (
            "jobs:\n  1x: {run: x}\n",
            ["jobs.yaml:2:3: invalid job name `1x`; use letters, digits, `_`, `.` and `-`, starting with a letter"],
        ),
        ("jobs: {a: {run: x}}\ndefault: {}\n", ["jobs.yaml:2:1: unknown key `default`; did you mean `defaults`?"]),
        ("jobs: {a: {run: x}}\ndefaults: {name: x}\n", ["jobs.yaml:2:12: `name` is not allowed in `defaults`"]),
        (
            "run: x\n\tname: y\n",
            [
                "jobs.yaml:2:1: invalid YAML: while scanning a plain scalar, found a tab character that "
                "violates indentation; indent with spaces, not tabs"
            ],
        ),
        (
            "run: x\n---\nrun: y\n",
            ["jobs.yaml:2:1: invalid YAML: expected a single document in the stream, but found another document"],
        ),
        ("jobs:\n  a: &a\n    <<: *a\n", ["jobs.yaml:2:6: merge keys are nested too deeply"]),
    ],
)  # fmt: skip
def test_errors_have_positions(text: str, errors: list[str]) -> None:
    assert wrong(text) == errors


def test_errors_are_sanitised() -> None:
    for text in ('"\\e[2J": x\nrun: x\n', 'run: x\nname: "\\e]0;x\\a"\n', "run: x\nafter: \u202e\n", "[" * 3000):
        for error in wrong(text):
            assert error.isprintable()


@settings(deadline=None)
@given(st.text(alphabet="abr:un x-[]{}&*!|>'\"\n\t#<?,%@0", max_size=60))
def test_any_text_is_read_or_refused(text: str) -> None:
    with contextlib.suppress(SpecError):
        assert parse_yaml(text, "jobs.yaml", HERE)


TEXT = st.text(
    st.characters(codec="utf-8", exclude_categories=("Cs", "Cc"), include_characters="\n\t"), min_size=1, max_size=40
)
NAME = st.from_regex(r"[a-z][a-z0-9_]{0,8}", fullmatch=True)
ROUND = st.decimals(1, 1000, places=2).map(float)


@st.composite
def specs(draw: st.DrawFn) -> Spec:
    level = draw(st.sampled_from([SandboxLevel.PLAIN, SandboxLevel.BWRAP, SandboxLevel.SYSTEMD]))
    return Spec(
        draw(TEXT.filter(str.strip)),
        name=draw(NAME | st.just("")),
        labels=draw(st.dictionaries(NAME, NAME)),
        where=draw(st.sampled_from(["", "@*", "load<0.5 & cpus>=4"])),
        needs=Needs(
            draw(ROUND), draw(st.integers(0, 1 << 50)), 1, draw(st.integers(0, 1 << 40)), 0, draw(st.none() | ROUND)
        ),
        sandbox=Sandbox(level, draw(st.sampled_from([level, SandboxLevel.CONTAINER])), draw(st.booleans())),
        env=draw(st.dictionaries(NAME, st.text(st.characters(codec="utf-8", exclude_categories=("Cs", "Cc"))))),
        outputs=(out := tuple(draw(st.lists(NAME, max_size=2)))),
        into="/out/{id}" if out else "",
        retries=draw(st.integers(0, 1000)),
        priority=draw(st.integers(-1000, 1000)),
        idle=draw(st.none() | st.builds(Idle, after=ROUND, load=ROUND, battery=st.booleans(), evict=ROUND)),
        pack=draw(st.booleans()),
    )


@pytest.mark.slow
@settings(deadline=None)
@given(specs(), st.lists(st.integers(0, 99), unique=True, max_size=9))
def test_specs_round_trip(spec: Spec, array: list[int]) -> None:
    found = only(format_yaml(spec, array=array))
    assert (found.spec, found.array) == (spec, tuple(array))


def test_a_script_that_is_not_utf_8_is_read_back() -> None:
    spec = Spec("#!/bin/sh\necho caf\udce9\n", name="latin", env={"A": "\udcff"})
    assert only(format_yaml(spec)).spec == spec
    assert "`run` is not base64" in wrong("run: !!binary a\n")[0]


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(
        st.text(st.characters(codec="utf-8", exclude_categories=("Cs", "Cc")), min_size=1).filter(str.strip), min_size=1
    )
)
def test_items_are_read_back(each: list[str]) -> None:
    assert only(format_yaml(Spec("x"), array=range(1, len(each) + 1), each=each)).each == tuple(each)


def test_input_names_must_not_overlap(tmp_path: Path) -> None:
    for names in (("a", "a"), ("a", "a/b"), ("a/b", "a")):
        assert "input" in wrong(f"run: x\nafter: 1\ninputs: [x:{names[0]}, y:{names[1]}]\n", tmp_path)[0]


def test_missing_fields_get_defaults() -> None:
    assert build_submission("true", {}, HERE) == Submission(Spec("true"))


def test_a_grid_is_an_item_for_each_combination() -> None:
    found = only("run: ./train\ngrid: {lr: [0.1, a b, 1-5], seed: 1-2}\nat-once: 3\nlicences: {matlab: 2}\n")
    assert found.each[:3] == ("lr=0.1 seed=1", "lr=0.1 seed=2", "lr='a b' seed=1") and len(found.each) == 6
    assert (found.spec.grid, found.spec.at_once, found.spec.licences) == (("lr", "seed"), 3, {"matlab": 2})
    assert only(format_yaml(found.spec, each=found.each)) == found
    for text, error in (
        ("grid: {lr: 1-2}\narray: 1-3", "cannot combine"),
        ("grid: {lr: [1, 1]}", "the parameter lr has a duplicate value"),
        ("grid: {l r: 1}", "invalid variable name"),
        ("grid: {a: 0-9999, b: 0-9999}", "100,000,000 combinations"),
        ("grid: {a: 1}\nenv: {a: 2}", "the variable a is in `env` and in `grid`"),
    ):
        (found_error,) = wrong(f"run: x\n{text}\n")
        assert error in found_error


def test_a_script_has_arguments_and_headers_of_other_schedulers(tmp_path: Path) -> None:
    (tmp_path / "a.sh").write_bytes(b"#!/bin/sh\r\n#SBATCH -J old -c 4 -a 1-3 --mem=1G --qos=x\r\n")
    warnings: list[str] = []
    text = "script: a.sh\nmemory: 2G\ngrid: {lr: 1-2}\narguments: [--lr, $lr, a b]\n"
    (found,) = parse_yaml(text, "jobs.yaml", tmp_path, warnings.append)
    assert (found.spec.name, found.spec.needs, found.array) == ("old", Needs(cpus=4, memory=2 << 30), ())
    assert found.spec.arguments == "--lr \"${lr}\" 'a b'"
    assert found.for_engine("slurm", warnings.append).spec.engine_options == {"qos": "x"} and not warnings
    assert found.for_engine("ssh", warnings.append).spec == found.spec
    assert warnings == [f"{tmp_path}/a.sh:2: --qos is ignored"]
    assert only(format_yaml(found.spec, each=found.each)).spec == found.spec
    assert "arguments need a script" in wrong("run: x\narguments: y\n")[0]
    with pytest.raises(SpecError, match="unsupported encoding UTF-16; save it as UTF-8"):
        decode_yaml("run: x".encode("utf-16"), "x")


def test_the_job_file_overrides_script_headers(tmp_path: Path) -> None:
    """Variables and licences are merged, and the file's array wins."""
    (tmp_path / "a.sh").write_text("#!/bin/sh\n#SBATCH -a 1-3 --export=A=1,B=1 -L matlab\n")
    text = "defaults: {each: [x, y], env: {B: 2}}\njobs:\n  a: {script: a.sh, env: {C: 3}, licences: {gauss: 2}}\n"
    (found,) = parse_yaml(text, "jobs.yaml", tmp_path)
    assert (found.spec.env, found.spec.licences) == ({"A": "1", "B": "2", "C": "3"}, {"matlab": 1, "gauss": 2})
    assert (found.array, found.each) == ((), ("x", "y"))
