"""Invitations: one JSON file for each party, with its private key and the public ones.

Files are written through tempfile, since `write_atomic` would leave the private key readable by all.
"""

from __future__ import annotations

import json
import os
import secrets
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import asyncssh
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import load_ssh_private_key, load_ssh_public_key
from msgspec import Meta

from dance.base.files import explain_write_errors
from dance.base.read_text import add_error_context, read_json
from dance.base.records import convert
from dance.base.write_text import escape_invisible, make_unique_file_name

HUB = "hub"
SUFFIX = ".invitation"
_FORMAT = 1
_MAX_NAME_LENGTH = 64
_MAX_RANKS = 64
_MARK = "dance invitation"


@dataclass(frozen=True, kw_only=True)
class Invitation:
    """The content of one file. The hub's lists all valid sites; a site's, those valid when it was made."""

    name: str
    address: str
    """HOST:PORT at which sites reach the hub."""
    listen: str
    """HOST:PORT on which the hub listens; without a host, on all addresses."""
    network: Annotated[int, Meta(ge=1, lt=1 << 16)]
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
    """Returns the invitation in a file. Raises ValueError, with the line or field, if it holds none."""
    if not path.exists():
        raise ValueError(f"{path}: no such invitation; `dance invite` writes them")
    if not path.is_file():
        raise ValueError(
            f"{path} is a folder or a pipe; an invitation is read again during a run, so give a file"
        )
    with add_error_context("", "; correct it, or copy it again"):
        values = read_json(path)
    with add_error_context(f"{path}: "):
        return _parse(convert(values, dict[str, Any]))


def _parse(values: dict[str, Any]) -> Invitation:
    if (version := values.pop(_MARK, None)) != _FORMAT:
        raise ValueError(
            f"{_MARK}: expected format {_FORMAT}, got {version!r:.20}; upgrade dance, or copy it again"
        )
    # Only the hub's file has the order of the ranks: secret stores and editors sort the keys of objects.
    with add_error_context("order: "):
        order = convert(values.pop("order", []), list[str])
    for name in values.keys() - Invitation.__dataclass_fields__.keys():
        raise ValueError(f"unknown field {name[:40]!r}")
    invitation = convert(values, Invitation)
    keys = invitation.keys
    for name in {HUB, invitation.name} - keys.keys():
        raise ValueError(f"{name!r} is not among the keys ({', '.join(keys)}); a site cannot be renamed")
    for name, key in keys.items():
        _check_site(name, invitation.ranks.get(name, 0), "ranks")
        _parse_key(asyncssh.import_public_key, key, f"keys: {name!r}")
    private_key = _parse_key(asyncssh.import_private_key, invitation.private_key, "private_key")
    if private_key.public_data != asyncssh.import_public_key(keys[invitation.name]).public_data:
        raise ValueError(f"private_key: it does not belong to the entry {invitation.name!r} of keys")
    with add_error_context("address: "):
        _check_address(invitation.address)
    with add_error_context("listen: "):
        split_address(invitation.listen if invitation.is_hub else ":1")
    return replace(invitation, keys={name: keys[name] for name in (HUB, *order, *keys) if name in keys})


def _parse_key(parse: Callable[[str], asyncssh.SSHKey], text: str, source: str) -> asyncssh.SSHKey:
    with suppress(ValueError):
        if (key := parse(text)).get_algorithm() == "ssh-ed25519":
            return key
    raise ValueError(f"{source}: expected an Ed25519 key in OpenSSH's form, got a damaged one; copy it again")


def protect(path: Path) -> str | None:
    """Makes the file readable by its owner only, as copies seldom are. Returns a warning if that fails."""
    if path.stat().st_mode & 0o077:
        with suppress(OSError):
            path.chmod(0o600)
    return f"other users can read {path}; run chmod 600 on it" if path.stat().st_mode & 0o077 else None


def split_address(address: str) -> tuple[str, int]:
    """Returns the parts of HOST:PORT or [IPv6]:PORT. Raises ValueError for anything else."""
    with suppress(ValueError):
        parts = urlsplit(f"//{address}")
        if parts.port and parts.netloc == address and not {"@", " "} & {*address}:
            return parts.hostname or "", parts.port
    raise ValueError(f"expected HOST:PORT such as hub.example.org:29500, got {address!r}")


def create(
    folder: Path, address: str, names: Sequence[str], ranks: Mapping[str, int], listen: str | None = None
) -> dict[str, Path]:
    """Writes the invitations of a new hub and its sites into ``folder``; returns the files by name."""
    _check_address(address)
    host, port = split_address(address)
    if not listen:
        is_loopback = host in ("localhost", "::1") or host.startswith("127.")
        listen = address if is_loopback else f":{port}"
    split_address(listen)
    path = folder / f"{HUB}{SUFFIX}"
    if path.exists():
        raise ValueError(f"{path} exists; add sites with `dance invite {path} NAME`, or use another --out")
    _check_site(HUB, ranks.get(HUB, 1))
    private, public = _generate_keys()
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
    ranks_by_site = {name: hub.ranks[name] for name in keys}
    private_keys = {}
    files = {}
    for name in names:
        _check_site(name, ranks.get(name, 1))
        if name in keys:
            raise ValueError(f"{name!r} is taken; choose another name, or --withdraw it to replace its key")
        file = folder / f"{make_unique_file_name(name)}{SUFFIX}"
        private_keys[name], keys[name] = _generate_keys()
        files[name] = file
        ranks_by_site[name] = ranks.get(name, hub.ranks.get(name, 1))
        if file.exists() and name not in withdrawn:
            raise ValueError(f"{file} exists; remove it, or use another --out")
    keys = {name: keys[name] for name in (*hub.keys, *names) if name in keys}  # a new key keeps the order
    hub = replace(hub, keys=keys, ranks=ranks_by_site)
    for name, file in files.items():
        _write(file, replace(hub, name=name, listen="", private_key=private_keys[name]))
    _write(path.resolve() if path.is_symlink() else path, hub)
    return files


def _check_address(address: str) -> None:
    if split_address(address)[0] in ("", "0.0.0.0", "::"):
        raise ValueError(f"{address!r} has no host; give the name or address at which sites reach the hub")


def _check_site(name: str, ranks: int, source: str = "--ranks") -> None:
    if not 0 < len(name) <= _MAX_NAME_LENGTH or name != escape_invisible(name).strip():
        raise ValueError(f"expected a name of 1 to {_MAX_NAME_LENGTH} visible characters, got {name!r}")
    if not 1 <= ranks <= _MAX_RANKS:
        raise ValueError(f"{source}: expected 1 to {_MAX_RANKS} for {name!r}, got {ranks}")


def _generate_keys() -> tuple[str, str]:
    key = asyncssh.generate_private_key("ssh-ed25519")
    return key.export_private_key().decode(), key.export_public_key().decode().strip()


def _write(path: Path, invitation: Invitation) -> None:
    """Replaces the file at once: a running hub reads it. Temporary files are private from the start."""
    with explain_write_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=".", delete=False) as file:
            order = {"order": [*invitation.keys]} if invitation.is_hub else {}
            json.dump({_MARK: _FORMAT, **asdict(invitation), **order}, file, indent=2)
        os.replace(file.name, path)
