"""Nothing that a release offered is gone, and nothing that could be left out there is needed now."""

from importlib import import_module
from pathlib import Path

import pytest

from .surface import find, words

pytestmark = [
    pytest.mark.invariant,
    pytest.mark.parametrize(
        "release", sorted(Path(__file__).parent.glob("*/surface.txt")), ids=lambda path: path.parent.name
    ),
]


def test_all_that_was_released_is_there(release):
    gone = []
    for line in release.read_text().splitlines():
        name, _, rest = line.partition(":")
        old = set(rest.split())
        try:
            new = set(words(find(name)))
        except (AttributeError, ImportError, LookupError):
            gone.append(name)
            continue
        gone += [f"{name}: {word}" for word in old if not {word, word + "=", word.removesuffix("=")} & new]
        gone += [f"{name} needs {word}" for word in new - old if not word.endswith("=")]
    assert not gone


def test_packages_keep_their_exports(release):
    rows = map(str.split, release.with_name("exports.txt").read_text().splitlines())
    assert [
        (package, name) for package, *names in rows for name in names if not hasattr(import_module(package), name)
    ] == []
