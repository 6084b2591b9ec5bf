"""The dashboard's stored documents."""

from __future__ import annotations

import asyncio
import json
import stat
from pathlib import Path

import pytest

from gridtui.errors import GridtuiError
from gridtui.tui.kit.storage import MAX_FILE_BYTES, DashboardStorage


def kept(tmp_path: Path, name: str) -> Path:
    return tmp_path / "state" / "gridtui" / "dashboard" / f"{name}.json"


async def test_documents_survive_a_restart(tmp_path: Path) -> None:
    first = DashboardStorage()
    assert first.get("views") == {}
    for number in range(5):
        first.put("views", {"mine": {"sort": "cpu", "number": number}})
    first.put("columns", {"names": ["state"]})
    await first.close()
    path = kept(tmp_path, "views")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    second = DashboardStorage()
    assert second.get("views") == {"mine": {"sort": "cpu", "number": 4}}
    assert second.get("columns") == {"names": ["state"]}


async def test_documents_are_copied() -> None:
    storage = DashboardStorage()
    value = {"names": ["a"]}
    storage.put("columns", value)
    value["names"].append("b")
    storage.get("columns")["names"].append("c")
    assert storage.get("columns") == {"names": ["a"]}
    await storage.close()


@pytest.mark.quick
@pytest.mark.parametrize(
    "content", ["", "{", "[" * 200_000, "[1]", "null", "\xff\xfe", '"' + "x" * MAX_FILE_BYTES + '"'], ids=range(7)
)
async def test_a_damaged_file_counts_as_empty(tmp_path: Path, content: str) -> None:
    path = kept(tmp_path, "views")
    path.parent.mkdir(parents=True, mode=0o700)
    path.write_bytes(content.encode("latin-1"))
    errors: list[GridtuiError] = []
    storage = DashboardStorage(errors.append)
    assert storage.get("views") == {}
    assert storage.get("views") == {}
    assert len(errors) <= 1
    storage.put("views", {"a": 1})
    await storage.close()
    assert json.loads(path.read_text()) == {"schema": 1, "a": 1}


async def test_a_write_error_is_reported_once_and_is_not_fatal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    blocked = tmp_path / "state" / "gridtui"
    blocked.parent.mkdir()
    blocked.write_text("a file where the folder should be")
    errors: list[GridtuiError] = []
    storage = DashboardStorage(errors.append)
    storage.put("views", {"a": 1})
    await storage.close()
    storage.put("views", {"a": 2})
    await storage.close()
    assert storage.get("views") == {"a": 2}
    assert len(errors) == 1


async def test_a_name_is_a_word(tmp_path: Path) -> None:
    storage = DashboardStorage()
    for name in ("../x", "", "A", "a b", "a/b"):
        with pytest.raises(ValueError, match="invalid document name"):
            storage.get(name)
    await asyncio.sleep(0)
