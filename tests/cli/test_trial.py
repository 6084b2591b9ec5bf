"""The outcomes of a service's trial logins."""

from pathlib import Path

import pytest

from gridtui._base import store
from gridtui.cli.service import trial
from gridtui.errors import ConnectError, HostKeyChanged, LoginTimeout
from gridtui.ssh.errors import ForwardingRefused, HostKeyMissing, LoginDenied
from gridtui.ssh.shared import InteractiveLoginDenied, InteractiveLoginError


@pytest.mark.parametrize(
    ("kind", "outcome"),
    [
        (HostKeyMissing, "untrusted"),
        (HostKeyChanged, "failed"),
        (LoginDenied, "keyless"),
        (InteractiveLoginDenied, "keyless"),
        (InteractiveLoginError, "failed"),
        (ForwardingRefused, "failed"),
        (LoginTimeout, "down"),
        (ConnectError, "down"),
    ],
)
def test_the_kind_of_error_decides(kind, outcome):
    assert trial._classify_error(kind("reworded")) == (outcome, "reworded", kind is ForwardingRefused)


def test_the_reply_of_an_earlier_release_is_understood():
    def reply(argv):
        store.write_json(Path(argv[-1]), {"error": "", "logins": {"web1": ["keyless", "no key"]}, "receivers": {}})
        return ""

    result = trial.run_trial(trial.Service("cron", "gridtui cron --install", reply))
    assert result.logins == {"web1": trial.TrialLogin("keyless", "no key")}
