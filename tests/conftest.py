"""Shared test setup: no Hypothesis deadlines, which fail under load, and no access to the user's own state."""

import gc
import os
import shutil
import sqlite3
import traceback
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from gridtui._base.store import spare
from tests.json_schemas import validate_json_output  # noqa: F401
from tests.waiting import until

pytest.register_assert_rewrite("tests.smoke")
pytest_plugins = ["tests.tiers", "tests.ssh.fixtures"]

settings.register_profile("gridtui", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("gridtui")

# Screens consist of many long-lived objects.
# With the default thresholds, garbage collection takes 7 % of the test time.
gc.set_threshold(20_000)

_NUMBERS = count()


@pytest.fixture(autouse=True)
def closed_databases(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the test that leaves a database open.

    Python itself warns only in whichever test collects the garbage.
    """
    if request.node.get_closest_marker("slow") and not request.node.nodeid.startswith("tests/tui/"):
        yield
        return
    connect = sqlite3.connect
    origins = {}

    class Connection(sqlite3.Connection):
        def close(self) -> None:
            super().close()
            origins.pop(self, None)

    def record(*arguments, **options) -> Connection:
        connection = connect(*arguments, **options, factory=Connection)
        origins[connection] = "".join(traceback.format_stack(limit=8))
        return connection

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlite3, "connect", record)
        yield
    # A thread may still be closing one.
    until(lambda: not origins, lambda: "unclosed database, opened at\n" + "\n".join(origins.values()), timeout=10)


@pytest.fixture(scope="session", autouse=True)
def removed_spare_folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Remove what tests with an unusable state directory leave in /dev/shm.

    What belongs to the user or to another run stays.
    """
    places = spare.PLACES

    def list_folders() -> set[Path]:
        return {folder for place in places for folder in Path(place).glob("gridtui-spare-*")}

    before = list_folders()
    yield
    new = list_folders() - before
    if not new:
        return
    for parent, folders, files in os.walk(tmp_path_factory.getbasetemp()):
        for name in (*folders, *files):
            own = spare.name_spare_folder(Path(parent, name, "gridtui"))  # if this was XDG_STATE_HOME
            for folder in new:
                if folder.name == own:
                    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(autouse=True)
def own_state(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Give each test its own state directory, because a started fleet records history."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.getbasetemp() / f"state{next(_NUMBERS)}"))
    if not request.node.get_closest_marker("lab"):  # there, apt installs packages
        monkeypatch.setenv("APT_CONFIG", str(Path(__file__).with_name("apt.conf")))
