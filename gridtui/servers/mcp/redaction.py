"""Make text safe for an agent: no control characters, no secrets of the inventory, nothing that looks like a secret."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping

from ...errors import GridtuiError
from ...inventory import Inventory, documents, vault
from ...inventory.report import is_secret
from ...inventory.templates import TemplateError
from ...model import clean
from ...ops.audit.masking import MAX_TEXT, mask_secrets

MASK = "***"
MIN_SECRET = 4
"""Characters. Masking shorter values would make all output unreadable."""

_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]{0,30}PRIVATE KEY.*?(?:-----END [A-Z ]{1,50}-----|\Z)", re.DOTALL)
_TOKEN = re.compile(
    r"^\s*(?![0-9a-f]+$)[A-Za-z0-9+/]{64,76}={0,2}$"  # one line of a key, but not a checksum
    r"|\$(?:[1567y]|gy|2[aby])\$[\w./$=,]{20,}"  # crypt(5)
    r"|\beyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]*"  # RFC 7519
    r"|\b(?:gh[pousr]_|github_pat_|glpat-|xox[abprs]-|sk-)[\w-]{20,}|\bA[KS]IA[A-Z0-9]{16}\b"
)


class Redactor:
    """Masks the given values, also where only one of their lines appears."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        lines = {line.strip() for secret in secrets for line in secret.splitlines()}
        lines |= {clean(line) for line in lines}  # log lines are already sanitised
        self._secrets = sorted((line for line in lines if len(line) >= MIN_SECRET), key=len, reverse=True)

    def mask_known(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, MASK)
        return text

    def redact(self, text: str) -> str:
        """Return sanitised lines. They are cut after masking, because part of a secret is not recognised."""
        lines = _PRIVATE_KEY.sub(MASK, self.mask_known(text)).split("\n")
        shortened = (line[: 4 * MAX_TEXT].rstrip("\r").replace("\t", " ") for line in lines)
        return "\n".join(mask_secrets(_TOKEN.sub(MASK, line)) for line in shortened)


def find_secrets(inventory: Inventory, warn: Callable[[str], None]) -> set[str]:
    """Return the values of secret variables and of vaults. Blocks: it may run the vault's password program."""
    opener = vault.Vault()
    problems = set()

    def walk(value: object, secret: bool) -> Iterator[str]:
        if isinstance(value, documents.VaultValue):
            try:
                yield from walk(opener.decrypt_value(value), True)
            except TemplateError as error:
                problems.add(str(error))
        elif isinstance(value, Mapping):
            for key, item in value.items():
                yield from walk(item, secret or is_secret(str(key)))
        elif isinstance(value, list | tuple):
            for item in value:
                yield from walk(item, secret)
        elif (secret or "PRIVATE KEY-----" in str(value)) and not isinstance(value, bool | None):
            yield str(value)

    secrets: set[str] = set()
    for node in inventory.nodes.values():
        secrets.update(walk([node.vars, node.labels], False))
        secrets.update(walk([getattr(node, field, None) for field in node.encrypted], True))
    for path in vault.list_encrypted_files(inventory.sources):
        for text in walk(documents.VaultValue(path.read_text("utf-8", "replace")), True):
            try:
                secrets.update(walk(documents.parse_yaml(text, path, lambda _: None), True))
            except GridtuiError:  # the reason could quote the decrypted text
                problems.add(f"{path} is not valid YAML")
    for problem in sorted(problems):
        warn(f"cannot mask vault values in the output of nodes: {problem}")
    return secrets
