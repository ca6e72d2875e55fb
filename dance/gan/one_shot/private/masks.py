"""Masks that cancel between nodes, so that the hub learns the sum of their messages and no single one.

As Bonawitz et al. 2017 describe: each pair of nodes agrees on a key (X25519, HKDF), and one adds what the
other subtracts (the stream of ChaCha20). Keys are made for one run and never stored.

An attacker who replaces keys in transit (the hub or the network) can remove the masks and sees each sum with
only that node's smaller noise. With invitations each party signs its key; otherwise the parties must compare
`fingerprint`. Keys are not secret-shared, so a run ends if a node drops out: a second sum of the others would
reveal, by its difference to the first, the lost node's message.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from dance.base.site_names import INVITATION_VARIABLE, is_invited
from dance.errors import DanceError, UnavailableError

_X25519_NBYTES = 32
_SIGNATURE_NBYTES = 64
KEY_NBYTES = _X25519_NBYTES + _SIGNATURE_NBYTES if is_invited() else _X25519_NBYTES
_PURPOSE = b"dance: key of secure sums "
# Numbers are added up modulo 2^24, which float32 holds exactly.
BITS = 24
_MODULUS = 1 << BITS
MAX_MAGNITUDE = _MODULUS // 2 - 1


class _PairKey(NamedTuple):
    """The key shared with one peer, and whether this node adds (1) or subtracts (-1) its stream."""

    sign: int
    key: bytes


class Masks:
    """The masks of one node of a run."""

    def __init__(self) -> None:
        try:
            from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
        except ImportError as error:
            raise UnavailableError("secure sums need cryptography; pip install cryptography") from error
        self._private_key = X25519PrivateKey.generate()
        self._pair_keys: list[_PairKey] = []
        self.public_key = self._private_key.public_key().public_bytes_raw()
        self._invitation = None
        if is_invited():
            from dance.sites.invitation import read

            self._invitation = read(Path(os.environ[INVITATION_VARIABLE]))
            self.public_key += self._invitation.sign(_PURPOSE + self.public_key)

    def agree(self, keys: Sequence[bytes]) -> None:
        """Derives pairwise keys from all nodes' public keys, its own included, in one common order."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        bad_keys_error = DanceError(
            "moments: the hub did not pass on the keys of all nodes; start the run again"
        )
        if len(set(keys)) != len(keys) or self.public_key not in keys:
            raise bad_keys_error
        self._check_signatures(keys)
        own_index = keys.index(self.public_key)
        context = b"dance moments" + b"".join(keys)
        self._pair_keys = []
        for peer_index, key in enumerate(keys):
            if peer_index == own_index:
                continue
            try:
                secret = self._private_key.exchange(X25519PublicKey.from_public_bytes(key[:_X25519_NBYTES]))
            except ValueError:  # a point of small order, which gives a secret that everybody knows
                raise bad_keys_error from None
            pair_key = HKDF(SHA256(), length=32, salt=None, info=context).derive(secret)
            sign = 1 if own_index < peer_index else -1
            self._pair_keys.append(_PairKey(sign, pair_key))

    def _check_signatures(self, keys: Sequence[bytes]) -> None:
        """With invitations, raises DanceError unless a different known site has signed each key."""
        if self._invitation is None:
            return
        signers = set()
        for key in keys:
            public_key = key[:_X25519_NBYTES]
            signature = key[_X25519_NBYTES:]
            signers.add(self._invitation.signer(_PURPOSE + public_key, signature))
        if None in signers or len(signers) < len(keys):
            raise DanceError(
                "moments: a key was replaced, or belongs to a site that was invited after "
                f"{self._invitation.name}; for --secure-sums invite all sites with one command"
            )

    def apply(self, numbers: Tensor, stage: int) -> Tensor:
        """Adds a stage's masks to integers, modulo 2^24, float32. Call it only once per stage."""
        total = numbers.flatten().to(torch.int64).numpy()
        for sign, key in self._pair_keys:
            total = total + sign * _key_stream(key, stage, len(total))
        return torch.from_numpy((total % _MODULUS).astype(np.float32)).view(numbers.shape)


def fingerprint(keys: Sequence[bytes]) -> str:
    """Returns the SHA-256 of all public keys in their order, for sites to compare."""
    return hashlib.sha256(b"".join(keys)).digest().hex(" ", 4)


def sum_masked(messages: Sequence[Tensor]) -> Tensor:
    """Returns the sum of all nodes' messages, in which the masks cancel, as float64.

    Its magnitude must be at most `MAX_MAGNITUDE`: the upper half of the range stands for negative sums.
    """
    total = torch.stack([message.to(torch.int64) for message in messages]).sum(0) % _MODULUS
    return torch.where(total >= _MODULUS // 2, total - _MODULUS, total).double()


def _key_stream(key: bytes, stage: int, count: int) -> np.ndarray:
    """Returns pseudo-random numbers of 24 bits, (count,), int64."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

    nonce = bytes(8) + stage.to_bytes(8, "little")  # the first eight bytes are the block counter
    cipher = Cipher(algorithms.ChaCha20(key, nonce), mode=None)
    words = np.frombuffer(cipher.encryptor().update(bytes(4 * count)), "<u4")
    return words.astype(np.int64) % _MODULUS
