"""Concurrent imports."""

import asyncio
import sys
import time
from importlib.machinery import PathFinder, SourceFileLoader

import pytest

from gridtui import background_import

PACKAGE = "gridtui_test_package"


class Slow(SourceFileLoader):
    """Takes its time to make the module, which is locked by then and not there yet."""

    def create_module(self, spec):
        time.sleep(0.3)


class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == PACKAGE:
            spec = PathFinder.find_spec(name, path, target)
            spec.loader = Slow(name, spec.origin)
            return spec
        return None


@pytest.mark.slow
async def test_a_package_and_its_module_are_imported_by_two_threads(tmp_path, monkeypatch):
    package = tmp_path / PACKAGE
    package.mkdir()
    (package / "__init__.py").write_text("from .part import THERE")
    (package / "part.py").write_text("THERE = True")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [Finder, *sys.meta_path])
    whole = asyncio.create_task(background_import.load(PACKAGE))
    await asyncio.sleep(0.1)
    await background_import.load(f"{PACKAGE}.part")
    await whole
    assert sys.modules[PACKAGE].THERE
