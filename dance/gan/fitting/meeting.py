"""Before the training, the sites describe their images to the hub, which describes the run to them."""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from itertools import combinations
from pathlib import Path

import msgspec

from dance.base.files import write_file
from dance.base.outbox import note_sent
from dance.base.transcript import say
from dance.data.common.class_names import find_similar_classes, join_spellings, order_classes
from dance.data.sites.layout import copy_layout
from dance.errors import PeerError
from dance.gan.common.descriptions import blaming
from dance.gan.common.meeting import Meeting
from dance.gan.fitting.inheriting import describe_parent
from dance.gan.fitting.preparing import Work, find_earlier_run
from dance.gan.styled.crossing import describe_unlinked_sites
from dance.gan.styled.runs import (
    DESCRIPTION,
    MAX_CLASSES,
    RunInfo,
    SiteInfo,
    check_num_classes,
    read_info,
    write_folders,
)


class _RunInProgressError(PeerError):
    def __init__(self) -> None:
        super().__init__(
            "the sites are in a run that this folder lacks; repeat its command, or restart all sites"
        )


def describe_run(work: Work, meeting: Meeting) -> RunInfo:
    """At the hub, returns the run that it resumes, or a new one."""
    config = work.config
    info = find_earlier_run(config)
    if info is None:
        try:
            info = _begin_run(work, meeting)
        except _RunInProgressError:
            info = read_info(Path(config.out))  # this hub has begun it, and was lost before it saved
            if info is None or info.parent != describe_parent(config):
                raise
    elif config.invitation is None:  # a distant site may be away when a run resumes
        _read_sites(work, meeting)
    _warn_of_unlinked_sites(info)
    write_folders(Path(config.out), info)
    meeting.post("description/0", info.to_json().encode())
    _await_conversions(meeting)
    return info


def _begin_run(work: Work, meeting: Meeting) -> RunInfo:
    config = work.config
    _check_no_run(meeting)
    sites = _join_classes(_read_sites(work, meeting))
    folders = [] if config.invitation else [os.path.abspath(folder) for folder in config.folders]
    info = RunInfo(
        number=secrets.randbits(32),
        image_size=config.image_size,
        pad=config.pad,
        sites=sites,
        folders=folders,
        classes=order_classes({name for site in sites for name in site.class_names}, config.class_names),
        teaches_classes=config.labels,
        layout=copy_layout(config) if folders else None,
        parent=describe_parent(config),
    )
    check_num_classes("the run", len(info.class_names))
    write_file(Path(config.out, DESCRIPTION), info.to_json().encode())
    if info.class_names:
        say(f"classes: {', '.join(info.class_names)}")
    return info


@contextmanager
def join_run(work: Work, site: SiteInfo, meeting: Meeting) -> Iterator[RunInfo]:
    """At a site, gives the run. The others wait while the block converts scans, however long that takes."""
    meeting.post(f"busy/{meeting.node}", b"1")
    description = json.dumps(asdict(site))
    note_sent("description", 0, len(description))
    meeting.post(f"description/{meeting.node}", description.encode())
    info = _read_run(work, meeting)
    meeting.forget(f"description/{meeting.node}")  # A hub that returns must not begin another run with it.
    if os.environ["LOCAL_RANK"] == "0":  # otherwise the hub shares its terminal
        _warn_of_unlinked_sites(info)
    yield info
    meeting.post(f"busy/{meeting.node}", b"0")
    _await_conversions(meeting)


def _warn_of_unlinked_sites(info: RunInfo) -> None:
    if warning := describe_unlinked_sites(info.sites):
        say(f"warning: {warning}")


def _read_sites(work: Work, meeting: Meeting) -> list[SiteInfo]:
    """Raises ValueError for an invalid description, and if the pretrained networks differ."""
    sites = []
    for rank, name in enumerate(work.site_names, 1):
        note = meeting.wait_for(partial(_read_site, meeting, rank), f"node {rank}")
        with blaming(name):
            sites.append(msgspec.convert(json.loads(note) | {"name": name}, SiteInfo))
    owners = {"the hub": work.networks} | {site.name: site.networks for site in sites}
    for (first, own), (second, other) in combinations(owners.items(), 2):
        for network in own.keys() & other.keys():
            if own[network] != other[network]:
                raise ValueError(
                    f"{first} and {second} have different pretrained weights of {network}; get them again "
                    "where a warning has named them"
                )
    return sites


def _read_run(work: Work, meeting: Meeting) -> RunInfo:
    """Raises ValueError unless the hub describes the run to which this site has agreed."""
    note = meeting.wait_for(partial(meeting.read, "description/0"), "the hub")
    with blaming("the hub"):
        info = RunInfo.parse(note.decode())
        agreed = (work.config.image_size, work.config.pad, list(work.site_names))
        if (info.image_size, info.pad, [site.name for site in info.sites]) != agreed:
            raise ValueError("it differs from the run's settings")
        own_classes = {name for site in info.sites for name in site.class_names}
        if sorted(info.class_names) != sorted(own_classes) or len(own_classes) > MAX_CLASSES:
            raise ValueError(f"its classes are not those of its sites, or more than {MAX_CLASSES:,}")
    return info


def _join_classes(sites: list[SiteInfo]) -> list[SiteInfo]:
    spellings = join_spellings([site.class_names for site in sites])
    for site, names in zip(sites, spellings, strict=True):
        for own_name, name in zip(site.class_names, names, strict=True):
            if own_name != name:
                say(f"{site.name}: its class {own_name!r} is the run's {name!r}")
    for first, second in find_similar_classes(spellings):
        say(f"warning: {first!r} and {second!r} are two classes; if they are one, rename it and start anew")
    return [replace(site, class_names=names) for site, names in zip(sites, spellings, strict=True)]


def _read_site(meeting: Meeting, rank: int) -> bytes | None:
    note = meeting.read(f"description/{rank}")
    if note is None:
        _check_no_run(meeting)
    return note


def _check_no_run(meeting: Meeting) -> None:
    """A restarted store knows no group, but sites ask for one only after a hub has described its run."""
    assert meeting.members is not None
    if meeting.members.training() or meeting.members.waiting():
        raise _RunInProgressError


def _await_conversions(meeting: Meeting) -> None:
    members = meeting.members
    assert members is not None
    for _ in meeting.poll():
        if members.training() or not any(meeting.read(f"busy/{node}") == b"1" for node in members.alive()):
            return
