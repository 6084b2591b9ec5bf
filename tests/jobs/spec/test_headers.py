"""Slurm and PBS headers: translations, warnings and errors."""

from __future__ import annotations

import pytest

from gridtui.errors import SpecError
from gridtui.jobs.spec import headers


def asked(*lines: str) -> dict[str, str]:
    return {key: text for _, key, text in headers.parse_headers("\n".join(["#!/bin/sh", *lines, "work"]), "x").fields}


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("-J train --array=1-100%8", {"name": "train", "array": "1-100%8"}),
        ("--time=90", {"wall": "5400s"}),
        ("-t 1:30", {"wall": "90s"}),
        ("-t 1:00:30", {"wall": "3630s"}),
        ("-t 1-2", {"wall": "93600s"}),
        ("-t1-2:30", {"wall": "95400s"}),
        ("-t 1-2:30:01", {"wall": "95401s"}),
        ("-t 0", {}),
        ("-c 4 --mem-per-cpu=2000", {"cpus": "4", "memory": str(8000 << 20)}),
        ("-n 2 -c4 --mem 8G  # a comment", {"cpus": "8", "memory": str(8 << 30)}),
        ("-N 1 --ntasks-per-node=4", {"cpus": "4"}),
        ("--gres=gpu:2", {"gpus": "2"}),
        ("--gres=gpu", {"gpus": "1"}),
        ("-G 1 --mem-per-gpu=1G", {"gpus": "1", "memory": str(1 << 30)}),
        ("-o logs/%x_%A_%a.out -e logs/%x_%A_%a.out", {"log": "logs/{name}_{number}_{index}.out"}),
        ("-D /data -o 100%%/%j", {"log": "/data/100%/{id}"}),
        ("-o /dev/null", {}),
        ("-o /dev/null -e errors", {"log": "errors"}),
        ("-d afterok:12:13_4", {"after": "13.4"}),
        ("--dependency=afterany:12", {"after": "12:any"}),
        ("--export=NONE", {}),
        ("--export=A=1", {"env": "A=1"}),
        ("-w n1 -H --tmp=1G", {"where": "n1", "hold": "", "disk": str(1 << 30)}),
        ("-x n[1-3]", {"where": "@* ! n[1-3]"}),
        ("-x n1,n2", {"where": "@* ! (n1,n2)"}),
        ("-L matlab@server:2", {"licences": "matlab=2"}),
        ("--contiguous --new-flag --comment text --mem 1G", {"memory": str(1 << 30)}),
    ],
)
def test_slurm(line: str, fields: dict[str, str]) -> None:
    assert asked(f"#SBATCH {line}") == fields


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("-N sim -J 1-9:2", {"name": "sim", "array": "1-9:2"}),
        ("-t 0-299%5", {"array": "0-299%5"}),
        (
            "-l select=1:ncpus=4:mem=8gb:ngpus=1,walltime=1:30:00",
            {"cpus": "4", "memory": str(8 << 30), "gpus": "1", "wall": "5400s"},
        ),
        ("-l select=ncpus=4:mem=8gb", {"cpus": "4", "memory": str(8 << 30)}),
        ("-l select=host=n1:ncpus=2", {"where": "n1", "cpus": "2"}),
        ("-lnodes=1:ppn=4 -l pmem=1gb,walltime=90", {"cpus": "4", "memory": str(4 << 30), "wall": "90s"}),
        ("-l nodes=n1:ppn=2", {"where": "n1", "cpus": "2"}),
        ("-j oe -o out/^array_index^.log -e err", {"log": "out/{index}.log"}),
        ("-j eo -e both", {"log": "both"}),
        ("-o host:/data/$PBS_JOBID.log", {"log": "/data/{id}.log"}),
        ("-W depend=afterok:12[3].server", {"after": "12.3"}),
        (
            "-W depend=afternotok:12.server -h -p -5 -v A=1",
            {"after": "12:failed", "hold": "", "priority": "-5", "env": "A=1"},
        ),
    ],
)  # fmt: skip
def test_pbs(line: str, fields: dict[str, str]) -> None:
    assert asked(f"#PBS {line}") == fields


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("#SBATCH -w n[1-3]", "-w asks for several nodes"),
        ("#SBATCH -d singleton", "unknown dependency `singleton`"),
        ("#SBATCH -d afterok:1?afterok:2", "unknown dependency"),
        ("#SBATCH -t soon", "invalid duration `soon`"),
        ("#SBATCH --mem=much", "invalid size `much`"),
        ("#SBATCH -c", "-c needs a value"),
        ("#SBATCH -J 'a", "invalid header line"),
        ("#PBS -l nodes=4:ppn=2", "-l nodes asks for 4 nodes"),
        ("#PBS -l select=1:ncpus=2+2:ncpus=1", "-l select asks for several nodes"),
        ("#PBS -l walltime=soon", "invalid duration"),
    ],
)
def test_invalid_headers(line: str, error: str) -> None:
    with pytest.raises(SpecError, match=rf"^x:2: ({error})"):
        asked(line)


@pytest.mark.parametrize(("line", "value"), [("-N 2", "2"), ("--nodes=2-4", "2-4")])
def test_only_slurm_takes_several_nodes(line: str, value: str) -> None:
    (option,) = headers.parse_headers(f"#!/bin/sh\n#SBATCH {line}\nwork", "x").sbatch
    assert (option.name, option.value) == ("nodes", value) and isinstance(option.otherwise, SpecError)
    assert "asks for 2 nodes, but a batch script runs on one" in str(option.otherwise)


def test_ignored_options_warn_with_their_line() -> None:
    text = (
        "#!/bin/sh\n"
        "#SBATCH --mail-type=END -p gpu\n"
        "##SBATCH -N 4\n"
        "# SBATCH -N 4\n"
        "#SBATCH --gres=gpu:a100:2\n"
        "#BSUB -n 4\n"
        "#BSUB -q x\n"
        "srun work\n"
        "#SBATCH -N 3\n"
    )
    found = headers.parse_headers(text, "x")
    assert [*(one.otherwise for one in found.sbatch), *found.warnings] == [
        "x:2: --mail-type is ignored; --notify sends a notification when the job ends",
        "x:2: -p is ignored; --where @GROUP chooses nodes",
        "x:5: the GPU type is ignored; use --where 'gpu.name~a100'",
        "x:6: `#BSUB` lines are ignored; write `#GRIDTUI` lines",
    ]
    assert headers.find_schedulers(text) == {"#SBATCH"} and headers.find_schedulers("echo\n#PBS -N x\n") == frozenset()


def test_a_missing_shebang_warns() -> None:
    assert headers.parse_headers("#PBS -N x\n", "x").warnings == [
        "x:1: the script runs with /bin/sh because its first line does not start with `#!`"
    ]
    assert headers.parse_headers("echo\n", "x").warnings == []
