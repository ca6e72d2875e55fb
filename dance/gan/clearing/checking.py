"""`check`: tests a drawn set against a site's real images, and writes the verdict."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from dance.base.files import make_folder, write_file
from dance.base.transcript import say
from dance.base.write_text import make_unique_file_name, quote_for_shell
from dance.gan.clearing.config import CheckConfig
from dance.gan.clearing.details import extract_details
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.membership import measure_membership
from dance.gan.clearing.near_copies import find_near_copies
from dance.gan.clearing.page import write_page
from dance.gan.clearing.real_images import find_origin, find_site, read_real_images
from dance.gan.clearing.verdict import Verdict, store_verdict
from dance.gan.clearing.views import Samples, extract_features, read_batches
from dance.gan.common.copies import MIN_RELIABLE_IMAGES
from dance.gan.common.pretrained import resnet18
from dance.gan.common.rows import join_rows
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.fitting.card import find_card
from dance.gan.fitting.config import PRIVATE


@plain_torch()
@torch.no_grad()
def check(drawn: str | Path, folder: str | Path, **settings: Any) -> Verdict:
    """Tests a drawn set for copies of a site's images and for membership, as `dance check` does.

    Args:
        drawn: A folder that `dance sample` has written.
        folder: The site's real images.
        settings: The other fields of `CheckConfig`, such as ``run``, ``site`` and ``out``.

    Returns:
        The verdict that it has written to ``out``. If its test of membership has failed, `clear` raises.

    Raises:
        ValueError: A setting is invalid, the folders are swapped, the set has other files than pictures, or
            the images are too few.
        DanceError: A file or the pretrained network cannot be read.

    Example::

        verdict = dance.gan.check("drawn", "lab-a", run="run")
        print(verdict.remove, verdict.membership.outcome)
    """
    config = _make_config(drawn, folder, **settings)
    resnet = resnet18()
    drawn_set = DrawnSet.read(Path(config.drawn))
    origin = find_origin(config)
    site = find_site(config, origin)
    samples = Samples(drawn_set.root, drawn_set.samples)
    real = read_real_images(config, origin, site, samples.side)
    if len(real.images) < MIN_RELIABLE_IMAGES:
        raise ValueError(
            f"{config.folder} has {len(real.images)} images, but the test for copies needs "
            f"{MIN_RELIABLE_IMAGES}; compare so few with the samples by eye"
        )
    make_folder(Path(config.out))
    say(f"{site.name}: comparing {len(samples.names):,} samples with {len(real.images):,} real images")

    def read_real(row: int) -> torch.Tensor:
        return real.dataset[row][0]

    batches = read_batches(samples.read, range(len(samples.names)), "reading samples")
    details, features = join_rows((extract_details(x), extract_features(resnet, x)) for x in batches)
    batches = read_batches(read_real, range(len(real.images)), "reading real images")
    [real_details] = join_rows([extract_details(images)] for images in batches)
    copies = find_near_copies(details, real_details, real.patients, read_real)
    verdict = Verdict(
        site=site.name,
        digest=drawn_set.digest,
        num_samples=len(samples.names),
        num_real=len(real.images),
        remove=[samples.names[row] for row in copies.are_copies.nonzero()[:, 0].tolist()],
        num_planted=copies.num_planted,
        num_planted_found=copies.num_planted_found,
        membership=measure_membership(real, resnet, details, features),
        knows_run=origin is not None,
    )
    name = make_unique_file_name(site.name)
    page_path, verdict_path = Path(config.out, PRIVATE, f"{name}.html"), Path(config.out, f"{name}.json")
    write_page(page_path, verdict, copies, samples, real, config.folder)
    write_file(verdict_path, json.dumps(store_verdict(verdict), indent=1).encode())
    for line in verdict.describe():
        say(f"  {line}")
    if not site.holds_out and not real.outsiders:
        say("the run has held out no image of this site; put patients that it has never read into test/")
    say(f"look at the nearest pairs, which must stay here: {page_path}")
    command = f"dance clear {quote_for_shell(config.drawn)} {quote_for_shell(verdict_path.name)}"
    say(f"send {verdict_path} to the hub, which applies it with: {command}")
    return verdict


def _make_config(drawn: str | Path, folder: str | Path, **settings: Any) -> CheckConfig:
    config = CheckConfig(drawn=os.path.expanduser(drawn), folder=os.path.expanduser(folder), **settings)
    config = replace(
        config, out=os.path.expanduser(config.out), run=config.run and os.path.expanduser(config.run)
    )
    config.check()
    for path in (config.drawn, config.folder):
        if Path(config.out).resolve().is_relative_to(Path(path).resolve()):
            raise ValueError(f"--out: {config.out} lies within {path}, but gets real images; choose another")
    if Path(config.drawn).resolve().is_relative_to(Path(config.folder).resolve()):
        raise ValueError(f"{config.drawn} lies among the real images of {config.folder}; move it")
    if card := find_card(Path(config.folder)):
        raise ValueError(
            f"{config.folder} holds samples, as {card} says; give the drawn set first, and the real images "
            "second"
        )
    return config
