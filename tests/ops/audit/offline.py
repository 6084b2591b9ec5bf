"""The audit log of a fake fleet."""

from gridtui.ops.audit import AuditTrail
from gridtui.ops.audit.signer import DISABLED, SshSigner


class OfflineTrail(AuditTrail):
    """Writes real entries, without signatures or witnesses."""

    def __init__(self, fleet):
        self._access = fleet
        self._signer = SshSigner(DISABLED)
        self._warning = ""
        self._list_login_keys = dict
        self.written = set()

    async def _connect_witnesses(self, nodes, stack, masters):
        return []
