"""The manual's links and file names are valid."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
MANUAL = sorted(ROOT.glob("docs/**/*.md"))
PAGES = sorted([*MANUAL, *ROOT.glob("*.md"), *ROOT.glob("examples/**/*.md"), *ROOT.glob("playbooks/**/*.md")])


def anchors(page):
    headings = re.findall(r"(?m)^#+ (.*)", page.read_text())
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_and_paths(page):
    text = page.read_text()
    for name, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", text):
        target = page.parent / name if name else page
        assert target.exists()
        assert not anchor or anchor in anchors(target)
    for name in re.findall(r"`((?:gridtui|tests)/[a-z_/]+\.py)`", text):
        assert (ROOT / name).exists()
    for name in re.findall(r"-m benchmarks\.([a-z_]+)", text):
        assert (ROOT / "benchmarks" / f"{name}.py").exists()


def test_the_index_has_every_page():
    linked = {ROOT / "docs" / name for name in re.findall(r"\]\(([^)#]+)", (ROOT / "docs/README.md").read_text())}
    assert set(MANUAL) - linked == {ROOT / "docs/README.md"}


def test_the_code_names_existing_pages():
    named = {
        name for file in ROOT.glob("gridtui/**/*.py") for name in re.findall(r"docs/[\w/-]+\.md", file.read_text())
    }
    assert named <= {str(page.relative_to(ROOT)) for page in MANUAL}


def test_quoted_symptoms_are_real_messages():
    symptoms = re.findall(r"(?m)^\| `([^`]+)`", (ROOT / "docs/TROUBLESHOOTING.md").read_text())
    source = "".join(file.read_text() for file in (*ROOT.glob("gridtui/**/*.py"), *ROOT.glob("playbooks/**/*.yml")))
    assert symptoms
    assert [symptom for symptom in symptoms if symptom not in source] == []
