"""One process of `dance fit`. The sites describe their images to the hub, which describes the run to them."""

from __future__ import annotations

import json
import os
import pickle
import secrets
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

import torch

from dance.base.files import write_file
from dance.base.launch import EXIT_INTERRUPTED, EXIT_PEERS_LOST, interrupt_on_stop_signals
from dance.base.threads import count_usable_cores, use_torch_threads
from dance.data.held_out import Split, hold_out
from dance.distributed.members import Members
from dance.errors import DanceError, PeerError
from dance.gan.common.devices import choose_device
from dance.gan.common.pretrained import resnet18
from dance.gan.fitting.logs import route_messages
from dance.gan.fitting.preparing import Work, find_earlier_run, say
from dance.gan.fitting.site import Site
from dance.gan.fitting.training import train
from dance.gan.styled.runs import DESCRIPTION, RunInfo, SiteInfo

_WAIT_S = 600.0
_POLL_S = 0.2
_AVERAGE_STEPS = 500


def preload(path: str) -> None:
    """Does once for all ranks of a machine what each would do at its start."""
    import_module("torch._dynamo")  # the first optimizer would
    with use_torch_threads(1):
        resnet18()
    if _read_work(path).config.evaluate:
        with suppress(Exception):  # the first evaluation names the cause
            import_module("transformers.models.dinov2.modeling_dinov2")


def _read_work(path: str) -> Work:
    work: Work = pickle.loads(Path(path).read_bytes())
    return work


def run_rank(work: Work) -> None:
    route_messages(Path(work.config.out), int(os.environ["RANK"]), work.site_names)
    num_ranks = int(os.environ["LOCAL_WORLD_SIZE"])
    if work.divides_cores and num_ranks > 1:
        torch.set_num_threads(max(1, count_usable_cores() // num_ranks))
    torch.set_flush_denormal(True)
    device = choose_device(work.config.device, int(os.environ["LOCAL_RANK"]))
    if device.type == "cuda":
        torch.cuda.set_device(device)
    members = Members.from_env()
    if members.node == 0:
        train(work.config, _describe_run(work, members), None, members, device)
        return
    name = work.site_names[members.node - 1]
    index = work.indexes[name]
    split = hold_out(index)
    site_info = SiteInfo(
        name=name,
        channels=index.channels,
        class_names=index.class_names,
        value_range=None if index.value_range is None else list(index.value_range),
        holds_out=work.gives_scores and bool(split.held_out),
    )
    members.notes().set(f"fit/{members.node}", json.dumps(asdict(site_info)))
    info = RunInfo.parse(_read_note(members, 0))
    if split.held_out and not info.sites[members.node - 1].holds_out:  # as the run began
        split = Split(index.train, [], "none held out")
    classes = f" of {', '.join(index.class_names)}" if index.class_names else ""
    say(f"{name}: {len(split.train):,} training images{classes}; {split.description}")
    new_classes = sorted(set(index.class_names) - set(info.class_names))
    if new_classes:
        raise ValueError(f"the run lacks {name}'s classes {new_classes}; remove them, or start another run")
    train(work.config, info, Site(work, info, name, split, device), members, device)


def _describe_run(work: Work, members: Members) -> RunInfo:
    config = work.config
    info = find_earlier_run(config)
    if info is None:
        sites = [
            SiteInfo(**json.loads(_read_note(members, rank)) | {"name": name})
            for rank, name in enumerate(work.site_names, 1)
        ]
        folders = [] if config.invitation else [os.path.abspath(folder) for folder in config.folders]
        info = RunInfo(
            number=secrets.randbits(32),
            image_size=config.image_size,
            pad=config.pad,
            sites=sites,
            folders=folders,
            average_steps=_AVERAGE_STEPS,
        )
        write_file(Path(config.out, DESCRIPTION), info.to_json().encode())
    members.notes().set("fit/0", info.to_json())
    return info


def _read_note(members: Members, rank: int) -> str:
    notes = members.notes()
    deadline_s = time.monotonic() + _WAIT_S
    while time.monotonic() < deadline_s:
        try:
            text = notes.get(f"fit/{rank}")
        except RuntimeError as error:
            raise PeerError("the hub was lost before the first step; start this site again") from error
        if text:
            return text
        if members.node == 0 and members.training():
            raise PeerError(
                "the sites are in a run that this folder lacks; give its --out, or restart all sites"
            )
        time.sleep(_POLL_S)
    raise PeerError(f"node {rank} has not come within {_WAIT_S:g} s; start all sites again")


def main() -> int:
    try:
        with interrupt_on_stop_signals():
            run_rank(_read_work(sys.argv[1]))
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (DanceError, ValueError) as error:
        if os.environ.get("DANCE_TRACEBACK", "") not in ("", "0"):
            raise
        say(f"dance: node {os.environ['RANK']}: {error}")
        return EXIT_PEERS_LOST if isinstance(error, PeerError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
