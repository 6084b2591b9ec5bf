"""What is read from bytecode, which changes with each release of Python."""

import pytest

from gridtui.jobs.functions.references import find_references


@pytest.mark.parametrize(
    ("body", "iterated"),
    [
        ("for item in NAMES: pass", {"NAMES"}),
        ("return [item in KNOWN for item in NAMES]", {"NAMES"}),
        ("return {item: size for item in NAMES}", {"NAMES"}),
        ("return sum(item for item in NAMES)", {"NAMES"}),
        ("return list(item * size for item in NAMES)", {"NAMES"}),
        ("return list(NAMES)", {"NAMES"}),
        ("return sorted(NAMES), len(NAMES)", set()),
        ("return apply(lambda: size, NAMES)", set()),
    ],
)
def test_variables_whose_order_matters(body, iterated):
    code = compile(f"def function(size):\n    {body}", "script.py", "exec")
    assert find_references(code).iterated == iterated
