"""The commands for sites behind NAT and firewalls: `dance invite` and `dance join`.

`dance.sites` is imported late, because it needs optional packages.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from dance.base.program import resolve_command
from dance.base.write_text import escape_invisible, quote_for_shell
from dance.cli.parsing import parse
from dance.cli.run import RulesConfig, add_rules, parse_rules, split_leading_flags


@dataclass(frozen=True, kw_only=True)
class InviteConfig:
    hub: str
    """HOST:PORT at which sites reach a new hub, or the invitation of an existing hub, to add or withdraw
    sites."""
    names: tuple[str, ...]
    """Names of the sites to invite."""
    withdraw: tuple[str, ...] = ()
    """Sites whose invitations are revoked; a running hub disconnects them."""
    ranks: tuple[str, ...] = ()
    """Processes per site under `dance join`: a number for all, or NAME=NUMBER, such as hub=2; 1 if not
    given."""
    listen: str | None = None
    """[HOST]:PORT on which the hub listens, if a router forwards the port; None: PORT on all addresses."""
    out: str | None = None
    """Folder for the invitations; None: the current one, or that of the hub's invitation."""


@dataclass(frozen=True, kw_only=True)
class JoinConfig(RulesConfig):
    invitation: str
    """Invitation of the hub or of this site."""
    program: str
    """A Python script, -m MODULE or a command, followed by its arguments."""


def invite(arguments: list[str]) -> int:
    description = """Write an invitation for the hub and one for each site. An invitation holds a private key:
send each site its own over a channel that you trust. Only the hub needs an open port (docs/sites.md).

examples:
  dance invite hub.example.org:29500 clinic-a clinic-b
  dance invite hub.invitation clinic-c               # adds a site, also during a run
  dance invite hub.invitation --withdraw clinic-a"""
    config = parse(InviteConfig, "dance invite", description, arguments)
    from dance.sites import invitation

    path = Path(config.hub)
    names = config.names
    is_new_hub = not path.is_file() and path.suffix != invitation.SUFFIX
    if not names and (is_new_hub or not config.withdraw):
        raise ValueError(f"no site is named; for example: dance invite {config.hub} clinic-a clinic-b")
    new_members = [invitation.HUB, *names] if is_new_hub else list(names)
    ranks = _parse_ranks(config, new_members)
    if is_new_hub:
        if config.withdraw:
            raise ValueError("--withdraw: give the hub's invitation in place of its address")
        files = invitation.create(Path(config.out or "."), config.hub, names, ranks, config.listen)
    else:
        if config.listen is not None:
            raise ValueError("--listen is for a new hub; give its address in place of its invitation")
        folder = Path(config.out or path.parent)
        files = invitation.change(path, invitation.read(path), names, ranks, config.withdraw, folder)
    for name in config.withdraw:
        print(escape_invisible(f"withdrew the invitation of {name}"))
    for name, file in files.items():
        advice = "keep it on the hub" if name == invitation.HUB else f"send it to {name}, then delete it here"
        print(escape_invisible(f"{quote_for_shell(file)}: {advice}"))
    return 0


def _parse_ranks(config: InviteConfig, names: list[str]) -> dict[str, int]:
    """Returns the number of processes per site from --ranks. NAME=NUMBER overrides a bare NUMBER."""
    ranks: dict[str, int] = {}
    for text in config.ranks:
        name, equals, number = text.rpartition("=")
        if not number.isdecimal() or (equals and name not in names):
            raise ValueError(f"--ranks: expected NUMBER or NAME=NUMBER for {', '.join(names)}; got {text!r}")
        if equals:
            ranks[name] = int(number)
        else:
            ranks = dict.fromkeys(names, int(number)) | ranks
    return ranks


def join(arguments: list[str]) -> int:
    description = """Run a torch.distributed program on the hub or at a site, in place of torchrun. It starts
once all invited sites are connected. Its gloo groups are encrypted, and pass through the hub's one open port.
With any of the options below it is compressed as by `dance run`; give the same at all sites.

examples:
  dance join hub.invitation train.py --epochs 3
  dance join --sums lossless hub.invitation train.py
  dance join clinic-a.invitation -m my_package.train"""
    # The arguments are: [flags] INVITATION [flags] PROGRAM [its arguments].
    flags_before, rest = split_leading_flags(arguments)
    flags_after, program = split_leading_flags(rest[1:])
    flags = flags_before + flags_after
    rules = parse_rules(JoinConfig, "dance join", description, flags)
    command = resolve_command(
        program, "an invitation and a program, such as: dance join hub.invitation train.py"
    )
    environment = dict(os.environ)
    if flags:
        add_rules(environment, rules)
    from dance.sites.plan import Job
    from dance.sites.running import run

    invitation_path = Path(rest[0]).expanduser()
    return run(invitation_path, Job(command, environment))
