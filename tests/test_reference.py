"""docs/REFERENCE.md matches the code."""

import re
import runpy
from pathlib import Path

from gridtui import AsyncGrid, Fleet

DOCS = Path(__file__).parents[1] / "docs"
PAGE = (DOCS / "REFERENCE.md").read_text(encoding="utf-8")


def test_generated_tables_are_current() -> None:
    render = runpy.run_path(str(DOCS / "reference.py"))["render"]
    assert render(PAGE) == PAGE, "fix: python docs/reference.py"


def test_documented_fleet_members_exist() -> None:
    names = set(re.findall(r"\bfleet\.(\w+)", (DOCS / "reference/python.md").read_text()))
    assert names and not names - {*dir(Fleet), *dir(AsyncGrid)}
