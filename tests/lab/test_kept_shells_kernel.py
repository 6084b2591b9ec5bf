"""A kept shell on cgroup v2. The tmux of Debian 13 would move its windows into cgroups of their own."""

import pytest

from . import kernel, notebook

DEBIAN = (13,)
IMAGES = {13: notebook.KERNEL_IMAGE}


@pytest.mark.needs("tmux")
@pytest.mark.timeout(400)
@pytest.mark.parametrize("lingers", [True, pytest.param(False, marks=pytest.mark.repeat)])
def test_a_day(kernel_lab, tmp_path, lingers):
    kernel_lab.run("node1", ["loginctl", "enable-linger" if lingers else "disable-linger", "grid"])
    with notebook.open_researcher(kernel_lab, tmp_path, kernel.SLOW) as researcher:
        notebook.live_day(researcher, away=90, limited=lingers)
