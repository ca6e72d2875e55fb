"""`check`: tests a drawn set against a site's real images, and writes the verdict."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from dance.base.changes import Change, change_files, locate_lock
from dance.base.files import is_edited, write_file
from dance.base.transcript import say
from dance.base.write_text import make_unique_file_name, quote_for_shell
from dance.errors import DanceError
from dance.gan.clearing.config import CheckConfig
from dance.gan.clearing.details import extract_details
from dance.gan.clearing.drawn_set import DrawnSet
from dance.gan.clearing.membership import measure_membership
from dance.gan.clearing.near_copies import NearCopies, find_near_copies
from dance.gan.clearing.page import render_page
from dance.gan.clearing.real_images import RealImages, find_origin, find_site, read_real_images
from dance.gan.clearing.verdict import Verdict, read_verdict, store_verdict
from dance.gan.clearing.views import Samples, extract_features, read_batches
from dance.gan.common.pretrained import FrozenResNet, resnet18
from dance.gan.common.rows import join_rows
from dance.gan.common.settings import PRIVATE
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.fitting.card import Origin, OriginSite, find_card
from dance.gan.scores.copies import MIN_RELIABLE_IMAGES


@plain_torch()
@torch.no_grad()
def check(drawn: str | Path, folder: str | Path, **settings: Any) -> Verdict:
    """Tests a drawn set for copies of a site's images and for membership, as `dance check` does.

    Two images are compared by their grey details at 64 pixels, at their best shift and turn. A sample is a
    copy if its details correlate with a real image's by more than 0.92, or if it is nearer to that image than
    0.6 of its distance from the next nine. Repeats of a real image, also resized or in a burst, count once.
    Where the site's own patients are often so alike, the check demands closer copies. The control plants up
    to 200 changed copies.

    Membership is an AUC, which is measured by pixels and by the features of ResNet-18, on up to 1,000
    training images and 500 held-out ones. The test fails if either interval lies above 0.5, and a pass rules
    out only what lies beyond the intervals. These count each patient once, or each volume or file if the
    patients are unknown. A run without scores holds out no images.

    Args:
        drawn: A folder that `dance sample` has written.
        folder: The site's real images.
        settings: The other fields of `CheckConfig`, such as ``run``, ``site`` and ``out``.

    Returns:
        The verdict that it has written to ``out``. If its test of membership has failed, `clear` raises.
        It also names the samples that an earlier verdict there, of the same set, has named.

    Raises:
        ValueError: A setting is invalid, the folders are swapped, the set has other files than pictures, or
            the images are too few.
        DanceError: A file or the pretrained network cannot be read, or ``out`` cannot be written.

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
    name = make_unique_file_name(site.name)
    page_path, verdict_path = Path(config.out, PRIVATE, f"{name}.html"), Path(config.out, f"{name}.json")
    with change_files(verdict_path) as change:
        _read_earlier(verdict_path)  # refuses any other file before the long work
        verdict, copies = _test(drawn_set, samples, real, resnet, site, origin)
        verdict, notes = _keep_earlier(change, verdict, verdict_path, page_path)
        page = render_page(verdict, copies, samples, real, config.folder)
        write_file(change.add(page_path, replaces=True, is_private=True), page)
        write_file(change.add(verdict_path, replaces=True), _encode(verdict))
    for line in (*(f"  {line}" for line in verdict.describe()), *notes):
        say(line)
    if not site.holds_out and not real.outsiders:
        say("the run has held out no image of this site; put patients that it has never read into test/")
    say(f"look at the nearest pairs, which must stay here: {page_path}")
    command = f"dance clear {quote_for_shell(config.drawn)} {quote_for_shell(verdict_path.name)}"
    say(f"send {verdict_path} to the hub, which applies it with: {command}")
    return verdict


def _test(
    drawn_set: DrawnSet,
    samples: Samples,
    real: RealImages,
    resnet: FrozenResNet,
    site: OriginSite,
    origin: Origin | None,
) -> tuple[Verdict, NearCopies]:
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
    return verdict, copies


def _encode(verdict: Verdict) -> bytes:
    return json.dumps(store_verdict(verdict), indent=1).encode()


def _read_earlier(path: Path) -> Verdict | None:
    try:
        return read_verdict(path) if os.path.lexists(path) else None
    except DanceError as error:
        raise ValueError(f"--out: {path} is no readable verdict; correct it, or move it away") from error


def _keep_earlier(change: Change, verdict: Verdict, path: Path, page: Path) -> tuple[Verdict, list[str]]:
    """Returns the verdict with the samples that the site has added by hand, and notes on the kept files."""
    notes = []
    earlier = _read_earlier(path)
    if earlier is not None and earlier.digest == verdict.digest:
        if names := set(earlier.remove).difference(verdict.remove):
            notes.append(f"the verdict keeps {len(names):,} more samples that the earlier one has named")
        verdict = replace(verdict, remove=sorted([*verdict.remove, *names]))
    if earlier is not None and path.read_bytes() != _encode(verdict):
        notes.append(f"the earlier verdict is now {change.keep(path, page.parent)}")
    if is_edited(page):
        notes.append(f"the earlier page is now {change.keep(page, page.parent)}")
    return verdict, notes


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
    if locate_lock(Path(config.drawn)).exists():
        raise ValueError(
            f"a command is changing {config.drawn}, or was killed; at the hub, wait for it, or repeat it"
        )
    if card := find_card(Path(config.folder)):
        raise ValueError(
            f"{config.folder} holds samples, as {card} says; give the drawn set first, and the real images "
            "second"
        )
    return config
