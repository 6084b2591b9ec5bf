"""The limit of open files, in a process of its own."""

from __future__ import annotations

import resource
import subprocess
import sys

import pytest

SCRIPT = """
import resource, sys
from gridtui import descriptors
resource.setrlimit(resource.RLIMIT_NOFILE, tuple(map(int, sys.argv[1:])))
descriptors.raise_limit()
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""


@pytest.mark.parametrize(("before", "after"), [((64, 300), (300, 300)), ((300, 300), (300, 300))])
def test_as_many_as_the_system_allows(before: tuple[int, int], after: tuple[int, int]) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 300:
        pytest.skip("fewer are allowed here")
    done = subprocess.run([sys.executable, "-c", SCRIPT, *map(str, before)], capture_output=True, text=True, check=True)
    assert tuple(map(int, done.stdout.split())) == after
