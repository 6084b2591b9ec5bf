"""Which of the running monitors of one login sends the notifications."""

from unittest.mock import Mock

import pytest

from gridtui.monitor.notify import live
from gridtui.monitor.precedence import Precedence


@pytest.mark.parametrize("is_suspended", [False, True])
@pytest.mark.parametrize("is_background", [False, True])
def test_only_the_background_monitor_stands_in_at_once_for_a_suspended_dashboard(
    tmp_path, monkeypatch, is_background, is_suspended
):
    def create_notifier(is_background):
        return live.LiveNotifier(Mock(), Mock(), Mock(), Precedence(lambda: tmp_path / "wanted", is_background))

    monkeypatch.setattr(live, "is_holder_stopped", lambda path: is_suspended)
    dashboard = create_notifier(is_background=False)
    assert dashboard._claim("fleet")
    assert create_notifier(is_background)._claim("fleet") is (is_background and is_suspended)
    assert dashboard._claim("fleet") is not is_background
    dashboard._release_lock()
