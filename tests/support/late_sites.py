"""Sites of a GAN that stop on purpose, and a hub whose patience no other delay uses up."""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from unittest.mock import patch

from processes import wait_for

from dance.gan.attached.ac_gan.mailboxes import Mailboxes

_POLL_S = 0.05


def stop_site(site: int, *, until: Path) -> None:
    """Waits for the file ``until``, and meanwhile tells the hub so by another one in its folder."""
    if until.exists():
        return
    sign = until.with_name(f"site {site} has stopped")
    sign.touch()
    wait_for(until.exists)
    sign.unlink()


def excuse_only_stopped_sites(folder: Path) -> None:
    """From now on a deadline of the hub passes only when all sites that it awaits are in `stop_site`."""
    wait_for_any = Mailboxes.wait_for_any

    def wait(mailboxes: Mailboxes, sites: Collection[int], deadline_s: float) -> bool:
        while not wait_for_any(mailboxes, sites, deadline_s):
            silent_sites = [site for site in mailboxes.peers if site in sites and not mailboxes.queues[site]]
            if all((folder / f"site {site} has stopped").exists() for site in silent_sites):
                return False
            deadline_s = time.monotonic() + _POLL_S
        return True

    patch.object(Mailboxes, "wait_for_any", wait).start()
