"""One process of `dance fit`: it meets the others, and trains."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

import torch

from dance.base.threads import count_usable_cores, limit_torch_threads, use_torch_threads
from dance.base.transcript import say
from dance.data.common.class_names import sort_classes
from dance.data.sites.held_out import Split, hold_out
from dance.data.sites.layout import Layout, copy_layout
from dance.gan.common.devices import choose_device
from dance.gan.common.meeting import Meeting
from dance.gan.common.pretrained import resnet18
from dance.gan.common.ranks import import_modules
from dance.gan.fitting.annotating import Annotator
from dance.gan.fitting.logs import route_messages
from dance.gan.fitting.meeting import describe_run, join_run
from dance.gan.fitting.preparing import Work, resume_site
from dance.gan.fitting.records import write_record
from dance.gan.fitting.sent import SentRecord
from dance.gan.fitting.site import Site
from dance.gan.fitting.training import train
from dance.gan.styled.runs import RunInfo, SiteInfo
from dance.gan.styled.site_records import keep_training_side

_WAIT_S = 600.0


def preload(*, evaluates: bool) -> None:
    """Does once for all ranks of a machine what each would do at its start."""
    import_modules(["transformers.models.dinov2.modeling_dinov2"] if evaluates else [])
    with use_torch_threads(1):
        resnet18()


def run_rank(work: Work) -> None:
    route_messages(Path(work.config.out), int(os.environ["RANK"]), work.site_names)
    num_ranks = int(os.environ["LOCAL_WORLD_SIZE"])
    if work.divides_cores and num_ranks > 1:
        torch.set_num_threads(max(1, count_usable_cores() // num_ranks))
    limit_torch_threads()
    torch.set_flush_denormal(True)
    torch.manual_seed(secrets.randbits(63) if work.config.invitation else work.config.seed)  # of a segmenter
    device = choose_device(work.config.device, int(os.environ["LOCAL_RANK"]))
    if device.type == "cuda":
        torch.cuda.set_device(device)
    meeting = Meeting(_WAIT_S, "start all sites again")
    assert meeting.members is not None
    if meeting.node == 0:
        with meeting:
            info = describe_run(work, meeting)
        train(work.config, info, None, None, meeting.members, device)
        return
    name = work.site_names[meeting.node - 1]
    with SentRecord(work, name) as record:
        with meeting, join_run(work, _describe_site(work, name), meeting) as info:
            site = _open_site(work, info, name, device, record)
            annotator = _train_annotator(work, site, name) if work.gives_masks else None
        train(work.config, info, site, annotator, meeting.members, device)


def _train_annotator(work: Work, site: Site, name: str) -> Annotator | None:
    examples = site.read_examples(masks=True, held_out=False)
    if examples is None:
        say(f"{name}: it has no masks, and takes part without them")
        return None
    say(f"{name}: training its segmenter on {len(examples.images):,} masks")
    return Annotator(site, examples, work.config)


def _describe_site(work: Work, name: str) -> SiteInfo:
    index = work.indexes[name]
    num_held_out = len(hold_out(index).held_out) if work.gives_scores else 0
    return SiteInfo(
        name=name,
        channels=index.channels,
        class_names=sort_classes(index.class_names),
        value_range=None if index.value_range is None else list(index.value_range),
        holds_out=num_held_out > 0,
        unit=index.unit,
        networks=work.networks,
        has_layout=index.is_table or copy_layout(work.config) != Layout(),
        num_scored=num_held_out if num_held_out and work.config.share_scores else None,
    )


def _open_site(work: Work, info: RunInfo, name: str, device: torch.device, record: SentRecord) -> Site:
    own_index = keep_training_side(
        work.indexes[name], Path(work.config.out), info.number, info.find_site(name)
    )
    split = hold_out(own_index)  # by the site's own spellings, which name its folders
    index, warnings = resume_site(work.config, info, name, own_index)
    for text in warnings:
        say(f"{name}: warning: {text}")
    write_record(work.config, info, name, own_index)
    images = {image.page: image for image in (*index.train, *index.test)}
    train, held_out = ([images[image.page] for image in part] for part in (split.train, split.held_out))
    split = Split(train, held_out, split.description)
    if split.held_out and not info.sites[info.find_site(name)].holds_out:  # as the run began
        split = Split(index.train, [], "none held out")
    classes = f" of {', '.join(sort_classes(index.class_names))}" if index.class_names else ""
    say(f"{name}: {len(split.train):,} training images{classes}; {split.description}")
    return Site(work, info, name, index, split, device, record)
