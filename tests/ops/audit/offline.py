"""The audit log of a fake fleet."""

from gridtui.ops.audit import AuditTrail
from gridtui.ops.audit.signer import DISABLED, SshSigner


class OfflineTrail(AuditTrail):
    """Writes real entries, without signatures or witnesses."""

    def __init__(self, fleet):
        self._access, self._signer, self._warning = fleet, SshSigner(DISABLED), ""
        self._list_login_keys, self.written = dict, set()

    async def _connect_witnesses(self, nodes, stack, masters):
        return []
