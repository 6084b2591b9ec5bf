"""Test the package as users get it.

It is built from the source archive, and installed outside the checkout with only its declared dependencies.
"""

import json
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import gridtui

from . import leftovers, smoke
from .program import Done, Program
from .ssh.openssh import Sshd
from .thresholds import CALM, disable_rules

ROOT = Path(__file__).parents[1]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def call(*words, cwd=None):
    done = subprocess.run(words, cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    call(sys.executable, "-m", "hatchling", "build", "--target=sdist", f"--directory={folder}", cwd=ROOT)
    call(
        sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", *folder.glob("*.tar.gz"), cwd=folder
    )
    (wheel,) = folder.glob("*.whl")
    return wheel


def test_it_has_every_file_of_the_package(wheel):
    files = {
        str(path.relative_to(ROOT)) for path in ROOT.glob("gridtui/**/*") if path.is_file() and path.suffix != ".pyc"
    }
    with zipfile.ZipFile(wheel) as archive:
        assert files | {"gridtui/py.typed"} <= set(archive.namelist())


def test_it_works_outside_the_checkout(wheel, tmp_path):
    venv = tmp_path / "venv"
    call(sys.executable, "-m", "venv", "--without-pip", venv)
    pip = sys.executable, "-m", "pip", "--python", venv / "bin/python"
    call(*pip, "install", "--no-compile", "--constraint", ROOT / "requirements.lock", wheel)

    with Program(tmp_path) as program, Sshd(tmp_path / "sshd") as sshd:
        program.settings(disable_rules(CALM))
        inventory = program.inventory(sshd.inventory_line("n1 gridtui_slots=1"), "hosts.ini")
        env = program.env | {"PATH": f"{venv}/bin:/usr/bin:/bin", "PYTHONPATH": ""}

        def run(*words):
            done = subprocess.run(["gridtui", "-i", inventory, *words], cwd=tmp_path, env=env, capture_output=True)
            return Done(words, done.returncode, done.stdout, done.stderr, 0, 0)

        try:
            assert gridtui.__version__ in run("--version").stdout
            smoke.check(run, ["n1"])
            smoke.run_job(run)
            listed = run("playbook", "list", "--json").json["playbooks"]
        finally:
            leftovers.kill(tmp_path)
    assert {playbook["name"] for playbook in listed} == {path.stem for path in ROOT.glob("playbooks/*.yml")}
    assert str(ROOT) not in json.dumps(listed)
