"""A small app in which to test one widget or dialog. It starts much faster than the dashboard."""

from gridtui.tui.app import Dashboard
from gridtui.tui.kit import themes
from gridtui.tui.kit.base_app import BaseApp


class Host(BaseApp):
    """Has the dashboard's themes and keys, and an empty screen. Override `compose`."""

    def __init__(self):
        super().__init__({})
        self.theme = themes.DEFAULT


class StyledHost(Host):
    """For dialogs, whose layout is in the dashboard's style sheets."""

    CSS_PATH = Dashboard.CSS_PATH
