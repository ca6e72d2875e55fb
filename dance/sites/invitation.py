"""Invitations: one JSON file for each party, with its private key and the public ones."""

from __future__ import annotations

import json
import os
import secrets
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import asyncssh
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import load_ssh_private_key, load_ssh_public_key

from dance.base.files import explain_write_errors
from dance.base.read_text import add_error_context, read_text
from dance.base.write_text import escape_invisible, hash_text, make_file_name

HUB = "hub"
SUFFIX = ".invitation"
_FORMAT = 1
_MAX_NAME_LENGTH = 64
_MAX_RANKS = 64
_MARK = "dance invitation"
# Only the hub's file has "order", that of the ranks: secret stores and editors sort the keys of objects.
_FIELDS: dict[str, type] = {
    _MARK: int,
    **dict.fromkeys(("name", "address", "listen", "private_key"), str),
    "network": int,
    "ranks": dict,
    "keys": dict,
    "order": list,
}
_KINDS = {
    str: "a text in quotes",
    int: "a whole number",
    float: "a fraction",
    bool: "true or false",
    list: "a list",
    dict: "an object",
    type(None): "null",
}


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
    """Returns the invitation in a file. Raises ValueError, with the line or field, if it holds none."""
    if not path.exists():
        raise ValueError(f"{path}: no such invitation; `dance invite` writes them")
    if not path.is_file():
        raise ValueError(
            f"{path} is a folder or a pipe; an invitation is read again during a run, so give a file"
        )
    text = read_text(path)
    if not text.strip():
        raise ValueError(f"{path} is empty; copy it again")
    try:
        values = json.loads(text, object_pairs_hook=_refuse_duplicates)
    except json.JSONDecodeError as error:  # without the text of the line, which may hold the key
        raise ValueError(
            f"{path} is damaged at line {error.lineno}, column {error.colno}: "
            f"{error.msg.removesuffix(' at')}; correct its JSON, or copy it again"
        ) from None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path}: {error}") from None
    with add_error_context(f"{path}: "):
        return _parse_fields(_check_fields(values))


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    names = [name for name, _ in pairs]
    duplicates = [name for name in names if names.count(name) > 1]
    if duplicates:
        raise ValueError(f"{duplicates[0]!r} comes twice; keep one of them")
    return dict(pairs)


def _check_fields(values: object) -> dict[str, Any]:
    """Returns the fields of a file, if it has exactly those of an invitation, with their types."""
    if not isinstance(values, dict):
        remedy = (
            "save the text itself, without quotes around it" if isinstance(values, str) else "copy it again"
        )
        raise ValueError(f"expected a JSON object, got {_KINDS[type(values)]}; {remedy}")
    for name in values.keys() - _FIELDS.keys():
        if values.get(_MARK) == _FORMAT:
            raise ValueError(f"unknown field {name[:40]!r}; an invitation has: {', '.join(_FIELDS)}")
    values = {"order": [], **values}
    for name, kind in _FIELDS.items():
        if name not in values:
            raise ValueError(f"the field {name!r} is missing; copy the invitation again")
        if type(values[name]) is not kind:
            raise ValueError(f"{name}: expected {_KINDS[kind]}, got {_KINDS[type(values[name])]}")
        if values[_MARK] != _FORMAT:
            raise ValueError(f"{_MARK}: expected format {_FORMAT}, got {values[_MARK]}; upgrade dance")
    return values


def _parse_fields(values: dict[str, Any]) -> Invitation:
    site = values["name"]
    keys = values["keys"]
    ranks = values["ranks"]
    order = values["order"]
    if HUB not in keys:
        raise ValueError(f"keys: {HUB!r} is missing; copy the invitation again")
    if site not in keys:
        raise ValueError(
            f"name: {site!r} is not among the keys ({', '.join(keys)}); a site cannot be renamed"
        )
    for name, key in keys.items():
        with add_error_context(f"keys: {name!r}: "):
            _check_name(name)
            _parse_key(asyncssh.import_public_key, key, "ssh-ed25519 AAAA...")
        if type(ranks.get(name)) is not int or not 1 <= ranks[name] <= _MAX_RANKS:
            got = json.dumps(ranks[name]) if name in ranks else "none"
            raise ValueError(f"ranks: {name!r}: expected a whole number from 1 to {_MAX_RANKS}, got {got}")
    with add_error_context("private_key: "):
        private = _parse_key(
            asyncssh.import_private_key, values["private_key"], "OpenSSH's form, with \\n after each line"
        )
        if private.public_data != asyncssh.import_public_key(keys[site]).public_data:
            raise ValueError(f"it does not belong to the entry {site!r} of keys; restore name and both keys")
    with add_error_context("address: "):
        _check_address(values["address"])
    with add_error_context("listen: "):
        split_address(values["listen"] if site == HUB else ":1")
    if not 0 < values["network"] < 1 << 16:
        raise ValueError(f"network: expected the hub's number, from 1 to 65535, got {values['network']}")
    if not all(isinstance(name, str) for name in order):
        raise ValueError("order: expected the names of the sites")
    values["keys"] = {name: keys[name] for name in (HUB, *order, *keys) if name in keys}
    return Invitation(**{name: value for name, value in values.items() if name not in (_MARK, "order")})


def _parse_key(parse: Callable[[str], asyncssh.SSHKey], text: Any, form: str) -> asyncssh.SSHKey:
    with suppress(ValueError):
        if isinstance(text, str) and (key := parse(text)).get_algorithm() == "ssh-ed25519":
            return key
    raise ValueError(f"expected an Ed25519 key ({form}), got a damaged one; copy the invitation again")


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
        stem = make_file_name(name, fallback="site")
        if stem != name:
            stem = f"{stem}-{hash_text(name)}"
        file = folder / f"{stem}{SUFFIX}"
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


def _check_name(name: str) -> None:
    if not 0 < len(name) <= _MAX_NAME_LENGTH or name != escape_invisible(name).strip():
        raise ValueError(f"expected a name of 1 to {_MAX_NAME_LENGTH} visible characters, got {name!r}")


def _check_site(name: str, ranks: int) -> None:
    _check_name(name)
    if not 1 <= ranks <= _MAX_RANKS:
        raise ValueError(f"--ranks: expected 1 to {_MAX_RANKS} for {name!r}, got {ranks}")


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
