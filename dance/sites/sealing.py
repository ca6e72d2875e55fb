"""Seals what a site leaves for the hub in the run's store, which every site can read and write.

A site and the hub derive their common key from their invitations alone, so a restarted process has it too.
The Ed25519 keys are mapped to X25519 (RFC 7748, section 4.1), and the cipher is ChaCha20-Poly1305.
"""

from __future__ import annotations

import hashlib
import os
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import load_ssh_private_key, load_ssh_public_key

from dance.sites.invitation import HUB, Invitation

_PRIME = 2**255 - 19
_KEY_NBYTES = 32
_NONCE_NBYTES = 12
_PURPOSE = b"dance: sealed for the hub"


def seal(site: Invitation, data: bytes, label: str) -> bytes:
    """Returns ``data`` in a form that only the hub can open, and only under the same ``label``."""
    nonce = os.urandom(_NONCE_NBYTES)
    return nonce + _make_cipher(site, HUB).encrypt(nonce, data, label.encode())


def unseal(hub: Invitation, site: str, sealed: bytes, label: str) -> bytes | None:
    """Returns the data, or None unless ``site`` is invited, and has sealed them under this ``label``."""
    if site not in hub.keys or len(sealed) < _NONCE_NBYTES:
        return None
    try:
        return _make_cipher(hub, site).decrypt(sealed[:_NONCE_NBYTES], sealed[_NONCE_NBYTES:], label.encode())
    except InvalidTag:
        return None


def _make_cipher(own: Invitation, peer: str) -> ChaCha20Poly1305:
    private_key: Any = load_ssh_private_key(own.private_key.encode(), None)
    public_key: Any = load_ssh_public_key(own.keys[peer].encode())
    scalar = hashlib.sha512(private_key.private_bytes_raw()).digest()[:_KEY_NBYTES]  # RFC 8032, 5.1.5
    y = int.from_bytes(public_key.public_bytes_raw(), "little") % 2**255  # The top bit is the sign of x.
    u = (1 + y) * pow(1 - y, -1, _PRIME) % _PRIME
    point = X25519PublicKey.from_public_bytes(u.to_bytes(_KEY_NBYTES, "little"))
    secret = X25519PrivateKey.from_private_bytes(scalar).exchange(point)
    return ChaCha20Poly1305(HKDF(SHA256(), _KEY_NBYTES, salt=None, info=_PURPOSE).derive(secret))
