"""Make text safe for an agent: no control characters, no secrets of the inventory, nothing that looks like a secret."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

from ...errors import GridtuiError
from ...inventory import Inventory, documents, vault
from ...inventory.report import is_secret
from ...inventory.templates import TemplateError
from ...model import clean
from ...ops.audit.masking import MAX_TEXT, mask_secrets

MASK = "***"
MIN_SECRET = 4
"""The fewest characters of a secret that is masked. Masking shorter values would make all output unreadable."""

_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]{0,30}PRIVATE KEY.*?(?:-----END [A-Z ]{1,50}-----|\Z)", re.DOTALL)
_TOKEN = re.compile(
    r"^\s*(?![0-9a-f]+$)[A-Za-z0-9+/]{64,76}={0,2}$"  # one line of a key, but not a checksum
    r"|\$(?:[1567y]|gy|2[aby])\$[\w./$=,]{20,}"  # a password hash, as in crypt(5)
    r"|\beyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]*"  # a JSON Web Token (RFC 7519)
    r"|\b(?:gh[pousr]_|github_pat_|glpat-|xox[abprs]-|sk-)[\w-]{20,}"  # API tokens of GitHub, GitLab, Slack and others
    r"|\bA[KS]IA[A-Z0-9]{16}\b"  # an access key of AWS
)


class Redactor:
    """Masks the given values, also where only one of their lines appears."""

    def __init__(self, secrets: Iterable[str] = ()) -> None:
        lines: set[str] = set()
        for secret in secrets:
            lines.update(line.strip() for line in secret.splitlines())
        # In a log line, a secret appears as `clean` has left it. So that spelling is masked too.
        lines |= {clean(line) for line in lines}

        # The longest first, because one secret may be part of another.
        long_enough = [line for line in lines if len(line) >= MIN_SECRET]
        self._secrets = sorted(long_enough, key=len, reverse=True)

    def mask_known(self, text: str) -> str:
        """Mask only the values that were given to the constructor."""
        for secret in self._secrets:
            text = text.replace(secret, MASK)
        return text

    def redact(self, text: str) -> str:
        """Mask the known secrets and whatever looks like a secret, and remove control characters."""
        text = self.mask_known(text)
        text = _PRIVATE_KEY.sub(MASK, text)
        redacted = []
        for line in text.split("\n"):
            # This first cut only limits the search. It is generous, because half of a secret is not recognised.
            beginning = line[: 4 * MAX_TEXT]
            plain = beginning.rstrip("\r").replace("\t", " ")
            without_tokens = _TOKEN.sub(MASK, plain)
            # `mask_secrets` also removes the control characters, and cuts the line to MAX_TEXT.
            redacted.append(mask_secrets(without_tokens))
        return "\n".join(redacted)


def find_secrets(inventory: Inventory, warn: Callable[[str], None]) -> set[str]:
    """Return the values of secret variables and of Ansible vaults. Blocks: it may run the vault's password program."""
    search = _SecretSearch()
    secrets: set[str] = set()
    for node in inventory.nodes.values():
        secrets.update(search.walk([node.vars, node.labels], in_secret=False))
        # `encrypted` names the fields that have come from a vault. The node holds their decrypted values.
        decrypted_fields = [getattr(node, field, None) for field in node.encrypted]
        secrets.update(search.walk(decrypted_fields, in_secret=True))
    for path in vault.list_encrypted_files(inventory.sources):
        secrets.update(search.walk_encrypted_file(path))

    for problem in sorted(search.problems):
        warn(f"cannot mask vault values in the output of nodes: {problem}")
    return secrets


class _SecretSearch:
    """Finds the secrets in nested values. `problems` collects the reasons why some vaults could not be read."""

    def __init__(self) -> None:
        self._vault = vault.Vault()
        self.problems: set[str] = set()

    def walk(self, value: object, *, in_secret: bool) -> Iterator[str]:
        """Yield the secrets in a value. `in_secret` means that it is inside a vault, or below a secret's name."""
        if isinstance(value, documents.VaultValue):
            try:
                yield from self.walk(self._vault.decrypt_value(value), in_secret=True)
            except TemplateError as error:
                self.problems.add(str(error))
        elif isinstance(value, Mapping):
            for key, item in value.items():
                yield from self.walk(item, in_secret=in_secret or is_secret(str(key)))
        elif isinstance(value, list | tuple):
            for item in value:
                yield from self.walk(item, in_secret=in_secret)
        elif isinstance(value, bool | None):  # masking `True` or `None` everywhere would protect nothing
            return
        elif in_secret or "PRIVATE KEY-----" in str(value):
            yield str(value)

    def walk_encrypted_file(self, path: Path) -> Iterator[str]:
        """Yield all values of a YAML file that is encrypted as a whole."""
        encrypted = documents.VaultValue(path.read_text("utf-8", "replace"))
        for text in self.walk(encrypted, in_secret=True):  # one text, or none if it cannot be decrypted
            try:
                document = documents.parse_yaml(text, path, warn=lambda _: None)
                yield from self.walk(document, in_secret=True)
            except GridtuiError:  # the reason could quote the decrypted text
                self.problems.add(f"{path} is not valid YAML")
