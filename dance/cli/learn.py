"""The command `dance learn`, whose work is in `dance.gan.learning`."""

from __future__ import annotations

from dance.base.threads import limit_torch_threads
from dance.cli.parsing import parse
from dance.gan.learning.config import LearnConfig


def learn(arguments: list[str]) -> int:
    description = """Train a site's own network, offline, on the samples of a run and on the site's real
images. It also learns the classes that the site has never seen. A run with masks gives a segmenter. It prints
the scores on held-out images, beside those of the same network without samples.

examples:
  dance learn run lab-a --out model.pt2
  dance learn run photos --site lab-a --out model.pt2
  dance learn run lab-a --out model.pt2 --predict new    # writes model_new.csv, or masks"""
    config = parse(LearnConfig, "dance learn", description, arguments)
    config.check()
    from dance.gan.learning import command

    limit_torch_threads()

    command.learn(**vars(config))
    return 0
