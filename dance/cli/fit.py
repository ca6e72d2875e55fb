"""The command `dance fit`, whose work is in `dance.gan.fitting`."""

from __future__ import annotations

from dance.cli.parsing import build_config, read_flags
from dance.gan.fitting.config import FitConfig


def fit(arguments: list[str]) -> int:
    description = """Train one generator on the images of several sites, which keep them. It learns a style
for each site, and each site scores it. The --out folder receives samples.png, report.html and the generator.
Ctrl-C saves the run, and the same command resumes it. With invitations the hub decides the settings.
`dance train` is the better choice for the least traffic, for differential privacy (--epsilon), for sites that
exchange files instead of connecting, and for baselines.

examples:
  dance fit scans --labels --dry-run                    # see how a folder is read
  dance fit barcelona raabin bccd --out run             # all sites on this machine
  dance fit --invitation hub.invitation --out run       # or at a hub,
  dance fit photos --invitation clinic-a.invitation     # and at each site
  dance sample run -n 100 --site raabin --out drawn"""
    flags = read_flags(FitConfig, "dance fit", description, arguments)
    config = build_config(FitConfig, flags)
    config.check()
    if config.invitation is not None:
        from dance.sites import running

        running.before_torch()
    from dance.gan.fitting import launching

    launching.fit(flags.pop("folders"), **flags)
    return 0
