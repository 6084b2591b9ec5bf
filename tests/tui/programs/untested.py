"""The dashboard of `live`, as on a version of Textual that was not tested and lacks what our driver needs."""

import runpy
import sys

from gridtui._base import libraries

libraries.TESTED["textual"] = ()
sys.modules["gridtui.tui.kit.driver"] = sys.modules["gridtui.tui.kit.painter"] = None
runpy.run_module("tests.tui.programs.live", run_name="__main__", alter_sys=True)
