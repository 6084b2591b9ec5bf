"""Users get the newest version that pyproject.toml allows, so libraries whose private parts gridtui uses are bounded.

A minor release of asyncssh can break every login: `gridtui.ssh` replaces its host key validation, keepalive timer and packet sending. To
raise a bound, change it and run `make upgrade`.
"""

import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version


@pytest.mark.parametrize("name", ["asyncssh", "lightkube", "textual"])
def test_only_the_tested_minor_release_is_allowed(name):
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    required = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["kubernetes"]])
    (bound,) = [one.specifier for one in required if one.name == name]

    tested = Version(version(name))
    assert bound.contains(tested)
    assert not bound.contains(f"{tested.major}.{tested.minor + 1}.0")
