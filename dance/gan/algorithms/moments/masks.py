"""Masks that cancel between nodes, so that the hub learns the sum of their messages and no single one.

As Bonawitz et al. 2017 describe: each pair of nodes agrees on a key (X25519, HKDF), and one adds what the
other subtracts (the stream of ChaCha20). Keys are made for one run and never stored.

An attacker who replaces keys in transit (the hub or the network) can remove the masks and sees each sum with
only that node's smaller noise. With invitations each site signs its key; otherwise sites must compare
`fingerprint`. Keys are not secret-shared, so a run ends if a node drops out: a second sum of the others would
reveal, by its difference to the first, the lost node's message.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from dance.base.site_names import INVITATION, is_invited
from dance.errors import DanceError, UnavailableError

_X25519_NBYTES, _SIGNATURE_NBYTES = 32, 64
KEY_NBYTES = _X25519_NBYTES + _SIGNATURE_NBYTES * is_invited()
_PURPOSE = b"dance: key of secure sums "
# Numbers are added up modulo 2^24, which float32 holds exactly.
BITS = 24
_MODULUS = 1 << BITS
LARGEST = _MODULUS // 2 - 1


class Masks:
    """The masks of one node of a run."""

    def __init__(self) -> None:
        try:
            from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
        except ImportError as error:
            raise UnavailableError(
                "secure sums need cryptography; pip install 'dance-gan[secure]'"
            ) from error
        self._key = X25519PrivateKey.generate()
        self._shared: list[tuple[int, bytes]] = []  # signs and keys, of every other node
        self.public = self._key.public_key().public_bytes_raw()
        self._invitation = None
        if is_invited():
            from dance.sites.invitation import read

            self._invitation = read(Path(os.environ[INVITATION]))
            self.public += self._invitation.sign(_PURPOSE + self.public)

    def agree(self, keys: Sequence[bytes]) -> None:
        """Derives pairwise keys from all nodes' public keys, its own included, in one common order."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        unfit = DanceError("moments: the hub did not pass on the keys of all nodes; start the run again")
        if len(set(keys)) != len(keys) or self.public not in keys:
            raise unfit
        if self._invitation is not None:
            signed = ((_PURPOSE + key[:_X25519_NBYTES], key[_X25519_NBYTES:]) for key in keys)
            signers = {self._invitation.signer(*each) for each in signed}
            if None in signers or len(signers) < len(keys):
                raise DanceError(
                    "moments: a key was replaced, or belongs to a site that was invited after "
                    f"{self._invitation.name}; for --secure-sums invite all sites with one command"
                )
        own = keys.index(self.public)
        self._shared = []
        for other, key in enumerate(keys):
            if other != own:
                try:
                    secret = self._key.exchange(X25519PublicKey.from_public_bytes(key[:_X25519_NBYTES]))
                except ValueError:  # a point of small order, which gives a secret that everybody knows
                    raise unfit from None
                about = b"dance moments" + b"".join(keys)
                derived = HKDF(SHA256(), length=32, salt=None, info=about).derive(secret)
                self._shared.append((1 if own < other else -1, derived))

    def hidden(self, numbers: Tensor, stage: int) -> Tensor:
        """Adds a stage's masks to integers, modulo 2^24, float32. Call it only once per stage."""
        total = numbers.flatten().to(torch.int64).numpy()
        for sign, key in self._shared:
            total = total + sign * _stream(key, stage, len(total))
        return torch.from_numpy((total % _MODULUS).astype(np.float32)).view(numbers.shape)


def fingerprint(keys: Sequence[bytes]) -> str:
    """Returns the SHA-256 of all public keys in their order, for sites to compare."""
    return hashlib.sha256(b"".join(keys)).digest().hex(" ", 4)


def revealed(hidden: Sequence[Tensor]) -> Tensor:
    """Returns the sum of all nodes' unmasked values, float64; its magnitude must be at most `LARGEST`."""
    total = torch.stack([each.to(torch.int64) for each in hidden]).sum(0) % _MODULUS
    return torch.where(total >= _MODULUS // 2, total - _MODULUS, total).double()


def _stream(key: bytes, stage: int, count: int) -> np.ndarray:
    """Returns pseudo-random numbers of 24 bits, (count,), int64."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

    cipher = Cipher(algorithms.ChaCha20(key, bytes(8) + stage.to_bytes(8, "little")), mode=None)
    found = np.frombuffer(cipher.encryptor().update(bytes(4 * count)), "<u4")
    return found.astype(np.int64) % _MODULUS
