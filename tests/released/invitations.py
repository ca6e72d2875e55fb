"""Invitations of a hub and two sites. In place of its private key each file holds a seed for a test key."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

from dance import cli

SITES = ("hub", "south", "north")  # in the order of their ranks, which is not that of the alphabet


def _keys(seed: int) -> tuple[str, str]:
    from cryptography.hazmat.primitives import serialization as forms
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key = Ed25519PrivateKey.from_private_bytes(seed.to_bytes(32, "little"))
    private = key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.OpenSSH, forms.NoEncryption())
    public = key.public_key().public_bytes(forms.Encoding.OpenSSH, forms.PublicFormat.OpenSSH)
    return private.decode(), public.decode()


def write(folder: Path) -> None:
    """Writes NAME.json for each of `SITES`."""
    with mock.patch("dance.sites.invitation._generate_keys", side_effect=map(_keys, range(len(SITES)))):
        assert cli.main(["invite", "127.0.0.1:29500", *SITES[1:], "--out", str(folder)]) == 0
    for seed, name in enumerate(SITES):
        path = folder / f"{name}.invitation"
        values = json.loads(path.read_text()) | {"private_key": {"seed": seed}}
        path.with_suffix(".json").write_text(json.dumps(values, indent=2) + "\n")
        path.unlink()


def restore(folder: Path, port: int) -> None:
    """Writes the invitations of ``folder`` into the current directory, for a hub on this loopback port."""
    for name in SITES:
        values = json.loads((folder / f"{name}.json").read_text().replace(":29500", f":{port}"))
        values["private_key"] = _keys(values["private_key"]["seed"])[0]
        Path(f"{name}.invitation").write_text(json.dumps(values, indent=2))
