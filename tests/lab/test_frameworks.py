"""Run the lines of docs/reference/grid.md for Lightning and Accelerate.

They run with the newest releases, on the CPUs of two nodes.
"""

import re
import shlex
from pathlib import Path

import pytest

from ..waiting import until
from . import fake_gpus, image, test_ranks
from . import lab as lab_module

_SLURM = ("munge", "slurm-client", "slurmctld", "slurmd")
# Unlike PyTorch's own builds, Debian's lacks libuv, which torchrun needs, and has MPI, which Accelerate would prefer.
_INSTALL = """set -e; python3 -m venv --system-site-packages /opt/ml; /opt/ml/bin/pip install accelerate lightning
cd /usr/lib/python3/dist-packages/torch/distributed
sed -i 's/multi_tenant=True,/& use_libuv=False,/' elastic/rendezvous/static_tcp_rendezvous.py
sed -i 's/is_master=False,/& use_libuv=False,/' rendezvous.py
sed -i 's/return _MPI_AVAILABLE/return False/' distributed_c10d.py"""
DEBIAN = (13,)
IMAGES = {13: image.Recipe("frameworks", test_ranks.IMAGES[13], ("python3-apt", "python3-venv"), _INSTALL, _SLURM)}
MANUAL = (Path(__file__).parents[2] / "docs" / "reference/grid.md").read_text()
TRAINER = re.search(r"(?m)^trainer = .*", MANUAL)[0]
ACCELERATE = shlex.split(re.search(r"gridtui run [^\n]*'accelerate launch[^']*'", MANUAL)[0])[-1].replace("\\\n", "")
SETUP = "export PATH=/opt/ml/bin:$PATH USE_LIBUV=0; "
GPUS = """cd /opt; python3 -c 'import fake_gpus, pathlib; fake_gpus.install(pathlib.Path("/opt/gpus"), [{}, {}])'
ln -s /opt/gpus/bin/nvidia-smi /usr/bin; mknod /dev/nvidia0 c 1 7; mknod /dev/nvidia1 c 1 7"""
REPORT = """
total = torch.tensor([1.0])
torch.distributed.all_reduce(total)
print(f"\\nrank {torch.distributed.get_rank()} of {total.item():.0f} on {os.uname()[1]}, \
port {os.environ['MASTER_PORT']}", flush=True)
"""
SCRIPTS = {
    "lightning": f"""
import os, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

{TRAINER.removesuffix(")")}, max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(8, 1)))
""",
    "accelerate": """
import os, accelerate, torch

accelerator = accelerate.Accelerator()
model = accelerator.prepare(torch.nn.Linear(1, 1))
accelerator.backward(model(torch.ones(1, 1)).sum())
""",
}

pytestmark = [pytest.mark.repeat, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def site(lab, tmp_path_factory):
    """Slurm needs a shared home."""
    folder = tmp_path_factory.mktemp("site")
    (home := folder / "home").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lab_module, "RUN", (*lab_module.RUN, f"--volume={home}:/home/lab/.local"))
        lab.remake()
    for node in lab.nodes:  # two cards, so that two processes start on each node
        lab.run(node.name, ["sh", "-c", 'printf %s "$0" >/opt/fake_gpus.py', Path(fake_gpus.__file__).read_text()])
        lab.run(node.name, ["sh", "-ec", GPUS])
    lab.run("node1", ["chown", "lab:", "/home/lab/.local"])
    with test_ranks.open_program(lab, folder / "admin") as program:
        done = program.run("playbook", "run", "slurm", "-e", 'slurm_controllers=["node1"]', timeout=900)
        assert done.status == 0, done
    until(lambda: lab.run("node1", ["sinfo", "-hN", "-t", "idle"]).stdout.count("\n") == 3, timeout=60)
    return lab


@pytest.mark.parametrize("engine", ["ssh", "slurm"])
@pytest.mark.parametrize(
    ("script", "command", "slots"),
    [
        ("lightning", "python train.py", 1),
        ("lightning", "python train.py", 2),
        ("accelerate", ACCELERATE.replace("--multi_gpu", "--cpu"), 1),
        ("accelerate", f"ACCELERATE_USE_CPU=1 {ACCELERATE}", 2),
    ],
    ids=["lightning", "lightning-twice", "accelerate", "accelerate-twice"],
)
def test_all_processes_train_together(site, tmp_path, engine, script, command, slots):
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(SCRIPTS[script] + REPORT)
    with test_ranks.open_program(site, tmp_path / "user") as program:
        options = "--engine", engine, "--nodes=2", f"--gpus={slots * (slots > 1)}"
        done = program.start("run", *options, "--", f"{SETUP}echo ours $MASTER_PORT; {command}", cwd=project).wait()
    assert done.status == 0, done
    ranks = re.findall(r"rank (\d) of (\d) on (\w+), port (\d+)", done.stdout)
    assert sorted(rank[:2] for rank in ranks) == [(str(rank), str(2 * slots)) for rank in range(2 * slots)], done
    assert len({rank[2] for rank in ranks}) == 2
    assert {rank[3] for rank in ranks} == set(re.findall(r"ours (\d+)", done.stdout))
