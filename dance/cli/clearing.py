"""The commands `dance check` and `dance clear`, whose work is in `dance.gan.clearing`."""

from __future__ import annotations

from dance.base.threads import limit_torch_threads
from dance.cli.parsing import parse
from dance.errors import DanceError
from dance.gan.clearing.config import CheckConfig, ClearConfig


def check(arguments: list[str]) -> int:
    description = """At a site, test the samples that are to be published against the real images. It finds
near copies, and tests whether the samples tell who was trained on. It sends nothing. It writes a verdict for
the hub, and a page of the nearest pairs that stays here. It ends with an error if the test of membership
fails. A passed test is no guarantee of privacy.

examples:
  dance check drawn lab-a
  dance check drawn photos --run runs/fit    # reads the folder as that run did"""
    config = parse(CheckConfig, "dance check", description, arguments)
    config.check()
    from dance.gan.clearing import checking

    limit_torch_threads()

    verdict = checking.check(**vars(config))
    if verdict.membership.outcome == "failed":
        raise DanceError(verdict.describe_failure())
    return 0


def clear(arguments: list[str]) -> int:
    description = """At the hub, apply the sites' verdicts from `dance check`. It moves the samples that
they name, with their masks, into the folder `private` beside the set, and writes on the card which sites have
checked it. Verdicts may come one by one. It ends with an error if the set has failed a test of membership.

examples:
  dance clear drawn lab-a.json lab-b.json"""
    config = parse(ClearConfig, "dance clear", description, arguments)
    from dance.gan.clearing import applying

    applying.clear(config.drawn, config.verdicts, aside=config.aside)
    return 0
