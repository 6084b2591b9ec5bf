"""The Slurm engine as a guest at a site.

The inventory has one login node, home directories are shared, and the site has its own rules.
"""

import re
import shlex
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.waiting import until

from ..program import Program
from . import image, slurm
from . import lab as lab_module
from .test_slurm import NAMES, SlurmSite

pytestmark = pytest.mark.timeout(200)
LOGIN = "root"
IMAGES = {12: image.Recipe("slurm-mpi", slurm.IMAGES[12], ("openmpi-bin",), "true")}
PROFILE = """module() { echo "loaded $2"; }; export -f module
export PATH=/opt/slurm:$PATH SBATCH_PARTITION=guests"""
SCRIPTS = {
    "module": "#SBATCH --time=1\nmodule load gcc",
    "shard": (
        "#SBATCH --array=0-5%2\necho $SLURM_ARRAY_TASK_{ID,COUNT,MIN,MAX}; "
        "echo $SLURM_ARRAY_JOB_ID >id-$SLURM_ARRAY_TASK_ID"
    ),
    "lines": (
        "#SBATCH --array=1-3 --output=lines-%a.out\n"
        'cd "$SLURM_SUBMIT_DIR"; srun sed -n ${SLURM_ARRAY_TASK_ID}p script >r-$SLURM_ARRAY_TASK_ID'
    ),
    "memory": (
        "#SBATCH -c 2 --mem-per-cpu=20M\n"
        "echo $SLURM_MEM_PER_CPU/$SLURM_MEM_PER_NODE $SLURM_CPUS_PER_TASK $SLURM_JOB_PARTITION"
    ),
    "exclude": "#SBATCH --exclude=node[1-2]\necho $SLURMD_NODENAME",
    "nodes": "#SBATCH --nodes=2 --ntasks-per-node=2\nsrun sh -c 'echo $SLURM_NODEID/$SLURM_NTASKS' | sort",
}


@pytest.fixture(scope="module", autouse=True)
def shared():
    with (
        tempfile.TemporaryDirectory(prefix="gridtui-site-", dir="/var/tmp") as path,
        pytest.MonkeyPatch.context() as patch,
    ):
        Path(path).chmod(0o755)
        patch.setattr(lab_module, "RUN", (*lab_module.RUN, f"--volume={path}:{path}"))
        yield Path(path)


@pytest.fixture(scope="module")
def site(lab, shared, tmp_path_factory):
    site = SlurmSite(lab, tmp_path_factory.mktemp("site"), shared)
    site.inventory[1].write_text("lab:\n  vars:\n    gridtui_slots: 8\n")
    (site.folder / "settings.toml").touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(site.folder / "state"))
        site.cli("playbook", "run", "slurm", "-e", 'slurm_controllers=["node1"]')
    site.run(
        f"""mkdir -p {shared}/home /opt/slurm; cp -a ~grid/. {shared}/home
        rm -r ~grid; ln -s {shared}/home /home/grid; echo {shlex.quote(PROFILE)} >/etc/profile.d/site.sh
        cd /etc/slurm; sed -i 1d slurm.conf; printf 'PrivateData=nodes\\nPartitionName=guests Nodes=ALL\\n' >>slurm.conf
        echo StrictModes no >/etc/ssh/sshd_config.d/site.conf; systemctl restart ssh; \
systemctl try-restart slurmctld slurmd"""
    )
    until(lambda: site.run("sinfo -hN -p guests -t idle", "node1").count("\n") == len(NAMES), timeout=60)
    site.run(
        """cd /usr/bin; mv sbatch sinfo scontrol scancel /opt/slurm; mv squeue /opt/squeue; \
install -m 666 /dev/null /var/tmp/calls
        printf '#!/bin/sh\\necho >>/var/tmp/calls; exec /opt/squeue "$@"\\n' >/opt/slurm/squeue; \
chmod 755 /opt/slurm/squeue""",
        "node1",
    )
    return site


@pytest.fixture
def program(site, tmp_path):
    with Program(tmp_path) as program:
        program.inventory(
            f"all: {{hosts: {{node1: {{ansible_host: {site.lab.node('node1').address}, ansible_user: grid,"
            f" ansible_ssh_private_key_file: {site.lab.key}, "
            f"ansible_ssh_common_args: -o UserKnownHostsFile={site.lab.known_hosts}}}}}}}"
        )
        program.settings('[jobs]\nengine = "slurm"\nslurm.poll = 1\n')
        yield program


def read_results(folder):
    """Job ids differ, so a log is known by its array index, and the array's id by being the same everywhere."""
    files = {path.name: path.read_text() for path in folder.iterdir()}
    ids = {files.pop(name) for name in list(files) if name.startswith("id-")}
    return len(ids), {name.partition("_")[2] if name.startswith("slurm-") else name: files[name] for name in files}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_gives_the_results_of_sbatch(site, program, name):
    theirs = site.shared / name
    ours = program.folder / name
    for folder in (theirs, ours):
        folder.mkdir()
        folder.chmod(0o777)
        (folder / "script").write_text(f"#!/bin/bash\n{SCRIPTS[name]}\n")
    site.lab.run("node1", ["bash", "-lc", f"cd {theirs}; sbatch --wait script"], user="grid", timeout=120)
    done = subprocess.run(
        ["gridtui", "-i", "../inventory.yaml", "run", "--detach", "script"],
        cwd=ours,
        env=program.env,
        capture_output=True,
        check=False,
    )
    assert done.returncode == 0, done
    done = program.run("job", "wait", timeout=120)
    assert done.status == 0, done
    assert read_results(ours) == read_results(theirs)


@pytest.mark.parametrize(
    ("options", "command"),
    [((), "echo is $GRIDTUI_RANK/$GRIDTUI_NODES"), (("--mpi",), "echo is $OMPI_COMM_WORLD_RANK/$OMPI_COMM_WORLD_SIZE")],
)
def test_a_job_on_several_nodes(program, options, command):
    assert (
        done := program.run("job", "submit", "--nodes", "2", *options, "--", f"{command} $SLURMD_NODENAME")
    ).status == 0, done
    status = program.run("job", "wait", timeout=120).status
    log = program.run("job", "logs", "1").stdout
    ranks = dict(re.findall(r"is (\S+) (\S+)", log))
    assert (status, sorted(ranks), len(set(ranks.values()))) == (0, ["0/2", "1/2"], 2), log


def test_a_future_reservation_is_accepted(site, program):
    site.run(
        "/opt/slurm/scontrol create reservation=later starttime=now+1days duration=60 users=grid nodes=node3", "node1"
    )
    (program.folder / "script").write_text("#!/bin/sh\n#SBATCH --reservation=later --time=1\ntrue\n")
    done = program.run("job", "submit", "script")
    assert done.status == 0, done
    program.start("job", "wait")
    until(lambda: "later" in site.run("/opt/squeue -ho %v", "node1"), timeout=30)
    assert program.run("job", "cancel", "1").status == 0
    until(lambda: not site.run("/opt/squeue -h", "node1"), timeout=30)
    assert program.run("job", "submit", "--engine-option", "reservation=never", "--", "true").status


def test_the_cluster_of_others_is_polled_once_a_minute(site, program):
    program.settings('[jobs]\nengine = "slurm"\n')
    site.run(": >/var/tmp/calls", "node1")
    for _ in range(8):
        assert program.run("job", "submit", "--", "sleep 2").status == 0
    done = program.run("job", "wait", timeout=150)
    assert done.status == 0, done
    assert len(site.run("cat /var/tmp/calls", "node1")) <= 4
