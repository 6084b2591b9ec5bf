"""Third-party engines and scripts import these names."""

import importlib

import pytest


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("model", "Cause End Group KeptFiles Key Level Lot Order Phase Report Spec"),
        ("engines", "Engine Ground Nodes"),
        ("engines.protocol", "Engine Ground Keeping Nodes Reservation Sharing"),
        ("placement", "Offer Planner Share Why explain offer plan"),
    ],
)
def test_released_names_can_be_imported(module: str, names: str) -> None:
    assert set(names.split()) <= vars(importlib.import_module(f"gridtui.jobs.{module}")).keys()


def test_the_engine_protocols_keep_their_methods():
    protocol = importlib.import_module("gridtui.jobs.engines.protocol")
    assert {"keep", "files"} <= set(dir(protocol.Keeping))
    assert "holding" in dir(protocol.Nodes)
