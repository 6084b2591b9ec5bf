"""Nothing that a release offered is gone, and nothing that could be left out there is needed now."""

from pathlib import Path

import pytest

from .surface import find, find_renamed_keywords, words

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
        try:
            new, renamed = set(words(find(name))), find_renamed_keywords(find(name))
        except AttributeError, ImportError, LookupError:
            gone.append(name)
            continue
        old = {renamed.get(key, key) + optional for key, optional, _ in (word.partition("=") for word in rest.split())}
        gone += [f"{name}: {word}" for word in old if not {word, word + "=", word.removesuffix("=")} & new]
        gone += [f"{name} needs {word}" for word in new - old if not word.endswith("=")]
    assert not gone


def test_import_star_brings_what_it_brought(release):
    for package, *names in map(str.split, release.with_name("exports.txt").read_text().splitlines()):
        exec(f"from {package} import *", namespace := {})
        assert not set(names) - set(namespace), package
