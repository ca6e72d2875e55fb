"""Invitations: one JSON file for the hub and one for each site, with its private key and the public ones."""

from __future__ import annotations

import json
import os
import secrets
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import asyncssh
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import load_ssh_private_key, load_ssh_public_key

from dance.base.files import writing
from dance.base.read_text import read_json
from dance.base.write_text import digest, file_name, visible

HUB, SUFFIX = "hub", ".invitation"
_FORMAT = 1
_LONGEST_NAME, _MOST_RANKS = 64, 64


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """The content of one file. The hub's lists all valid sites; a site's, those valid when it was made."""

    name: str
    address: str
    """HOST:PORT at which sites reach the hub."""
    listen: str
    """HOST:PORT on which the hub listens; without a host, on all addresses."""
    network: int
    """Chooses the loopback addresses of the ranks, so that runs on one machine stay apart."""
    ranks: Mapping[str, int]
    """Processes of `dance join` by site."""
    keys: Mapping[str, str]
    """Public keys by site, in the order of invitation."""
    private_key: str = field(repr=False)

    @property
    def is_hub(self) -> bool:
        return self.name == HUB

    def sign(self, message: bytes) -> bytes:
        """Returns this site's Ed25519 signature of ``message``."""
        key: Any = load_ssh_private_key(self.private_key.encode(), None)
        return bytes(key.sign(message))

    def signer(self, message: bytes, signature: bytes) -> str | None:
        """Returns the site that has signed ``message``, or None if this invitation knows no such site."""
        for name, text in self.keys.items():
            key: Any = load_ssh_public_key(text.encode())
            with suppress(InvalidSignature):
                key.verify(signature, message)
                return name
        return None


def read(path: Path) -> Invitation:
    """Returns the invitation in a file. Raises ValueError if it holds none."""
    if not path.is_file():
        raise ValueError(f"{path}: no such invitation; `dance invite` writes them")
    try:
        values = read_json(path)
        if values.pop("dance invitation") != _FORMAT:
            raise ValueError
        found = Invitation(**values)
        asyncssh.import_private_key(found.private_key)
        for name in (HUB, found.name, *found.keys):
            asyncssh.import_public_key(found.keys[name])
            _check_site(name, found.ranks[name])
    except (AttributeError, KeyError, TypeError, ValueError):
        raise ValueError(
            f"{path} is damaged, or is no invitation of this version of dance; copy it again"
        ) from None
    try:
        host_and_port(found.address)
    except ValueError as error:
        raise ValueError(f"{path}: address: {error}") from None
    return found


def protect(path: Path) -> str | None:
    """Makes the file readable by its owner only, as copies seldom are. Returns a warning if that fails."""
    if path.stat().st_mode & 0o077:
        with suppress(OSError):
            path.chmod(0o600)
    return f"other users can read {path}; run chmod 600 on it" if path.stat().st_mode & 0o077 else None


def host_and_port(address: str) -> tuple[str, int]:
    """Returns the parts of HOST:PORT or [IPv6]:PORT. Raises ValueError for anything else."""
    with suppress(ValueError):
        parts = urlsplit(f"//{address}")
        if parts.port and parts.netloc == address and "@" not in address:
            return parts.hostname or "", parts.port
    raise ValueError(f"expected HOST:PORT such as hub.example.org:29500, got {address!r}")


def create(
    folder: Path, address: str, names: Sequence[str], ranks: Mapping[str, int], listen: str | None = None
) -> dict[str, Path]:
    """Writes the invitations of a new hub and its sites into ``folder``; returns the files by name."""
    host, port = host_and_port(address)
    if host in ("", "0.0.0.0", "::"):
        raise ValueError(f"{address!r} has no host; give the name or address at which sites reach the hub")
    listen = listen or (address if host in ("localhost", "::1") or host.startswith("127.") else f":{port}")
    host_and_port(listen)
    path = folder / f"{HUB}{SUFFIX}"
    if path.exists():
        raise ValueError(f"{path} exists; add sites with `dance invite {path} NAME`, or use another --out")
    _check_site(HUB, ranks.get(HUB, 1))
    private, public = _new_keys()
    hub = Invitation(
        name=HUB,
        address=address,
        listen=listen,
        network=(1 << 8) + secrets.randbelow(250 << 8),
        ranks={HUB: ranks.get(HUB, 1)},
        keys={HUB: public},
        private_key=private,
    )
    return {HUB: path, **change(path, hub, names, ranks, (), folder)}


def change(
    path: Path,
    hub: Invitation,
    names: Sequence[str],
    ranks: Mapping[str, int],
    withdrawn: Sequence[str],
    folder: Path,
) -> dict[str, Path]:
    """Withdraws and adds sites in the hub's file ``path``; returns the new sites' files, in ``folder``."""
    if not hub.is_hub:
        raise ValueError(f"{path} is the invitation of {hub.name!r}; only the hub's can add or withdraw")
    sites = [name for name in hub.keys if name != HUB]
    for name in withdrawn:
        if name not in sites:
            raise ValueError(f"--withdraw: {name!r} is not invited; {path} has: {', '.join(sites)}")
    keys = {name: key for name, key in hub.keys.items() if name not in withdrawn}
    counts, private, files = {name: hub.ranks[name] for name in keys}, {}, dict[str, Path]()
    for name in names:
        _check_site(name, ranks.get(name, 1))
        if name in keys:
            raise ValueError(f"{name!r} is taken; choose another name, or --withdraw it to replace its key")
        stem = file_name(name, fallback="site")
        file = folder / f"{stem if stem == name else f'{stem}-{digest(name)}'}{SUFFIX}"
        private[name], keys[name] = _new_keys()
        files[name], counts[name] = file, ranks.get(name, hub.ranks.get(name, 1))
        if file.exists() and name not in withdrawn:
            raise ValueError(f"{file} exists; remove it, or use another --out")
    keys = {name: keys[name] for name in (*hub.keys, *names) if name in keys}  # a new key keeps the order
    hub = replace(hub, keys=keys, ranks=counts)
    for name, file in files.items():
        _write(file, replace(hub, name=name, listen="", private_key=private[name]))
    _write(path.resolve() if path.is_symlink() else path, hub)
    return files


def _check_site(name: str, ranks: int) -> None:
    if not 0 < len(name) <= _LONGEST_NAME or name != visible(name).strip():
        raise ValueError(f"expected a name of 1 to {_LONGEST_NAME} visible characters, got {name!r}")
    if not 1 <= ranks <= _MOST_RANKS:
        raise ValueError(f"--ranks: expected 1 to {_MOST_RANKS} for {name!r}, got {ranks}")


def _new_keys() -> tuple[str, str]:
    key = asyncssh.generate_private_key("ssh-ed25519")
    return key.export_private_key().decode(), key.export_public_key().decode().strip()


def _write(path: Path, invitation: Invitation) -> None:
    """Replaces the file at once: a running hub reads it. Temporary files are private from the start."""
    with writing(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=".", delete=False) as file:
            json.dump({"dance invitation": _FORMAT, **asdict(invitation)}, file, indent=2)
        os.replace(file.name, path)
