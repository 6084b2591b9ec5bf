"""Lazy imports, verified in a real interpreter."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

HEAVY = ("textual", "rich", "paramiko", "ansible", "yaml", "asyncssh", "icmplib", "ClusterShell", "asyncio", "click")


def loaded(code: str) -> set[str]:
    """The heavy packages in `sys.modules` after running `code` in a fresh interpreter."""
    script = f"import sys\n{code}\nprint(*(name for name in {HEAVY!r} if name in sys.modules))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    return set(done.stdout.splitlines()[-1].split())


@pytest.mark.parametrize(
    ("code", "allowed"),
    [
        ("import gridtui", set()),
        ("import gridtui.model, gridtui.errors, gridtui.events, gridtui.settings, gridtui.model.metrics", set()),
        ("sys.argv = ['gridtui', '--version']\nimport gridtui.__main__ as m\nm.main()", set()),
        ("import gridtui.cli.main", {"click"}),
        ("import gridtui.monitor.health, gridtui.monitor.probes, gridtui._base.store", set()),
        (
            "from gridtui.cli.main import main\nmain(['check', '--help'])",
            {"click"},
        ),
        ("from gridtui.cli.main import main\nmain(['job', 'list', '--help'])", {"click"}),
        (
            "import gridtui.fleet.interface, gridtui.fleet.check, gridtui.monitor.monitor, gridtui.ssh, gridtui.ping",
            {"asyncio", "asyncssh", "icmplib", "yaml"},
        ),
    ],
)
def test_only_what_is_needed_is_loaded(code: str, allowed: set[str]) -> None:
    assert loaded(code) <= allowed


def test_check_does_not_import_jobs() -> None:
    script = (
        "import sys\nfrom gridtui.cli.main import main\n"
        "import gridtui.fleet.interface, gridtui.fleet.check, gridtui.monitor.monitor\nmain(['check', '--help'])\n"
    )
    script += "print(*(name for name in sys.modules if name.startswith('gridtui.jobs') or name == 'sqlite3'))"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == ""


def test_only_a_url_check_loads_the_http_library() -> None:
    script = "import sys, gridtui.fleet.check, gridtui.monitor.monitor, gridtui.monitor.outside.checks\n"
    script += "print(*{'httpcore2', 'h11', 'anyio'} & sys.modules.keys())"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


def test_the_first_paint_waits_for_no_screen_but_its_own() -> None:
    """Other screens are loaded in the background or on first use."""
    packages = {"exec", "fleet", "inventory", "jobs", "playbooks", "push"}
    packages |= {"monitor.monitor", "monitor.posture", "monitor.recorder"}
    script = "import sys\nimport gridtui.tui\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    names = set(done.stdout.split())
    screens = {name for name in names if name.startswith("gridtui.tui.") and name.endswith("screen")}
    assert screens == {"gridtui.tui.fleet.screen"}
    assert not {f"gridtui.{package}" for package in packages} & names
    assert not {"asyncssh", "paramiko", "sqlite3", "yaml"} & names
