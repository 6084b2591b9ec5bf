"""Programs that tests need. A missing one skips the test; in CI and in `make test-all`, it fails the test."""

import os
import shutil
from functools import cache

import pytest

MISSING = "not installed: "
STRICT = "GRIDTUI_TEST_STRICT"
_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/usr/local/sbin"  # tests change PATH


def need(name, *other_names):
    """Return the path of a program, which distributions may know by other names.

    Tests can also say `@pytest.mark.needs(NAME)`.
    """
    __tracebackhide__ = True
    for path in filter(None, map(_find, (name, *other_names))):
        return path
    if os.environ.get(STRICT):
        pytest.fail(f"{MISSING}{name}; fix: tests/needs.sh {name}")
    pytest.skip(MISSING + name)


@cache
def _find(name):
    return shutil.which(name, path=_PATH)
