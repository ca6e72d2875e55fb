"""The commands for GANs: `dance train`, `sample` and `compare`."""

from __future__ import annotations

import difflib
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from dance.base.launch import INTERRUPTED
from dance.base.site_names import is_invited
from dance.base.site_names import named as with_sites
from dance.base.write_text import in_shell, visible
from dance.cli.evaluate import after_training
from dance.cli.parsing import joined, named_by, parse
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.config.named_settings import config_file, named_in

_REPEATED = ("--codecs", "--lose")  # flags that may be given several times


@dataclass(frozen=True, kw_only=True)
class TrainConfig:
    config: str | None = None
    """Read settings from a TOML file, or from the config.json of a run to repeat it. Flags take
    precedence."""
    invitation: str | None = None
    """File from `dance invite`: train across sites through the hub's one open port. The hub gives the
    settings; a site gives --data (docs/sites.md)."""
    judge: bool = False
    """At the end, score the generator by DINOv2 and test it for copies, as `dance evaluate` does."""
    run: RunConfig = field(default_factory=RunConfig)


def train(arguments: list[str]) -> int:
    description = """Train a generator on nodes that keep their images and send compressed messages. Each
node is a process: on this machine, at a site (--invitation) or under torchrun; --simulate runs all in one
process, with the same results. The --out folder receives samples (latest.png at every evaluation), metrics,
checkpoints and the generator. Ctrl-C saves the run.

examples:
  dance train --rounds 2000 --d-nodes 4 --out runs/first
  dance train --resume runs/first --rounds 4000
  dance train --data fashion-mnist --partition classes:2 --d-nodes 8 --simulate
  dance train --data photos --image-size 64 --d-nodes 4
  dance train --config runs/first/config.json --seed 1 --out runs/second
  dance train --invitation clinic-a.invitation --data photos
  torchrun --nproc-per-node 5 -m dance train --d-nodes 4 --out runs/first"""
    arguments = joined(arguments, _REPEATED)
    default, named = None, named_by(arguments)
    if (file := _value_of("--config", arguments)) is not None:
        path = Path(file).expanduser()
        default = TrainConfig(config=file, run=config_file(path))
        named |= named_in(path)
    parsed = parse(TrainConfig, "dance train", description, arguments, default)
    config = parsed.run
    if default is not None:  # a flag changes the codecs that it names, and keeps the file's others
        config = replace(config, codecs={**default.run.codecs, **config.codecs})
    if parsed.invitation is not None:
        if parsed.judge:
            raise ValueError(
                "--judge does not go with --invitation; run `dance evaluate` on the hub's folder"
            )
        return _train_invited(Path(parsed.invitation), config, named)
    from dance.gan.output.progress import mute
    from dance.gan.runner.engine import run

    if parsed.judge and os.environ.get("RANK", "0") == "0":  # rather than after hours of training
        from dance.gan.metrics.judge import check_judge

        check_judge()
    result = run(config, named=named, choose=True)
    mute()  # a terminal that was closed
    if result.summary:  # under torchrun only node 0 has it
        _print_end(result.summary, result.folder, result.interrupted)
        if parsed.judge and not result.interrupted:
            after_training(result.folder, config.device)
    elif result.interrupted and os.environ.get("LOCAL_RANK", "0") == "0":  # once per machine
        print(
            f"stopped after {result.rounds} rounds"
            if result.rounds
            else "stopped before the first round ended"
        )
        if result.rounds:
            _print_resume(result.folder)
    return INTERRUPTED if result.interrupted else 0


def _train_invited(file: Path, config: RunConfig, named: Collection[str]) -> int:
    if under_torchrun():
        raise ValueError("--invitation starts its own processes; run it without torchrun")
    from dance.gan.runner.invited import job_of
    from dance.sites import invitation, running

    running.before_torch()
    return running.run(file, job_of(config, named, invitation.read(file)), wait_s=config.timeout)


def _value_of(flag: str, arguments: Sequence[str]) -> str | None:
    """Returns the last value that the arguments give to a flag."""
    found = None
    for word, after in zip_longest(arguments, arguments[1:]):
        name, equals, value = word.partition("=")
        if name == flag:
            found = value if equals else after
    return found


def _print_end(summary: Mapping[str, Any], folder: Path, interrupted: bool) -> None:
    from dance.gan.output.collapse import remedy
    from dance.gan.output.progress import megabytes

    state = "stopped" if interrupted else "done"
    print(f"\n{state} after {summary['rounds']} rounds, {summary['seconds']:.0f} s of training")
    if summary.get("score") is not None:
        drawn = sum(share > 0.02 for share in summary["class_histogram"])
        classes = f"; {drawn} of {len(summary['class_histogram'])} classes generated"
        print(f"  score     {summary['score']:.2f} ({_fid_text(summary)}{classes})")
    elif summary.get("fid") is not None:
        print(f"  quality   {_fid_text(summary)}")
    if "fid_doubt" in summary:
        print(f"  caution   do not trust this FID: {summary['fid_doubt']}")
        print(visible(f"            `dance evaluate {in_shell(folder)}` judges by a pretrained network"))
    if "collapsed" in summary:
        print(f"  collapsed {summary['collapsed']}")
        print(visible(f"            {remedy(folder)}"))
    if summary.get("accuracy") is not None:
        print(
            f"  accuracy  {summary['accuracy']:.1%} of a classifier trained on generated images "
            f"({summary['accuracy_real']:.1%} on real ones)"
        )
    if summary.get("modes") is not None:
        total = len(summary["class_histogram"])
        print(f"  modes     {summary['modes']} of {total}; {summary['near']:.0%} of the points are near one")
    if "epsilon" in summary:
        promise = f"epsilon {summary['epsilon']:g}, delta {summary['delta']:g} for each image"
        print(f"  privacy   {promise}; summary.json lists the assumptions")
    if summary["bytes_sent"]:
        factor = summary["raw_bytes"] / summary["bytes_sent"]
        print(
            f"  sent      {megabytes(summary['bytes_sent'])}; uncompressed {megabytes(summary['raw_bytes'])} "
            f"({factor:.1f} times as much)"
        )
    if "generators_bytes" in summary:  # experts, which send nothing while they train
        every = megabytes(summary["generators_bytes"] * summary["rounds"])
        print(f"            the generators of all nodes, uncompressed after every round, would be {every}")
    gaps = dict.fromkeys(map(str, summary.get("lost_nodes", ())), "it has not trained since")
    gaps |= {str(node): "its generator is missing" for node in summary.get("missing_experts", ())}
    for node, done in summary.get("outdated_experts", {}).items():
        gaps[node] = f"its generator is that of round {done}"
    for node, what in gaps.items():
        print(with_sites(f"  lost      node {node}: {what}"))
    if "switched" in summary:  # ac-gan's adaptive layout
        if summary["switched"] is not None:
            layout = f"model parallel since round {summary['switched']}"
        elif "delta" in summary["bytes_sent_by_kind"]:
            layout = "data parallel to the end"
        else:
            layout = "data parallel without an exchange: the generator is untrained"
        print(f"  layout    {layout}")
    print(visible(f"  images    {folder / 'samples.png'}  {folder / 'curves.png'}"))
    print(visible(f"  sample    dance sample {in_shell(folder)} -n 1000 --out samples"))
    if interrupted:
        _print_resume(folder)


def _fid_text(summary: Mapping[str, Any]) -> str:
    anchor = summary.get("fid_real")
    return f"FID {summary['fid']:.3g}" + ("" if anchor is None else f", real images {anchor:.2g}")


def _print_resume(folder: Path) -> None:
    text = f"--resume {in_shell(folder)}"
    if is_invited():
        text = f"the same command with {text}" if os.environ["RANK"] == "0" else "the same command"
    else:
        text = f"every machine's command with {text}" if under_torchrun() else f"dance train {text}"
    print(visible(f"  resume    {text}"))


@dataclass(frozen=True, kw_only=True)
class SampleConfig:
    run: str
    """Folder of a run, or of one of its checkpoints (RUN/checkpoints/round-00000500)."""
    number: int = 100
    """Number of images; -n for short."""
    out: str | None = None
    """Output: a folder for PNG files (a subfolder per class), FILE.npz for an array, FILE.png for a
    grid, or FILE.pt2 for the generator itself; None: RUN/generated."""
    seed: int = 0
    """Random seed; the same seed gives the same images."""
    classes: tuple[str, ...] = ()
    """Classes to generate, by name or number, from a run with --conditional; if not given, all equally."""


def sample(arguments: list[str]) -> int:
    description = """Generate images from the newest checkpoint of a run, also while it trains. They have the
size, channels and value range of the training images.

examples:
  dance sample runs/first -n 1000 --out digits
  dance sample runs/first -n 1000 --out digits.npz --seed 1
  dance sample runs/first --out generator.pt2    # for torch.export.load, without dance"""
    config = parse(SampleConfig, "dance sample", description, joined(arguments, ("--classes",)))
    if config.number < 1:
        raise ValueError(f"--number: expected at least 1, got {config.number}")
    from rich.console import Console
    from rich.progress import Progress

    from dance.gan.output.sampling import check_free, write_sample
    from dance.gan.output.trained import load_generator

    out = Path(config.out or Path(config.run) / "generated")
    check_free(out)
    generator = load_generator(config.run)
    classes = [_class_number(text, generator.class_names) for text in config.classes]
    with Progress(console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("sampling", total=config.number)
        written = write_sample(
            generator,
            out,
            config.number,
            seed=config.seed,
            classes=classes,
            progress=lambda count: progress.update(task, completed=count),
        )
    what = f"{written.count:,} images" if written.count else "the generator"
    if written.stopped:
        what = f"stopped by Ctrl-C: {written.count:,} of {config.number:,} images"
    print(visible(f"{what}, after {generator.round} rounds of training: {out}"))
    return INTERRUPTED if written.stopped else 0


def _class_number(text: str, names: Sequence[str]) -> int:
    if not names:
        raise ValueError("--classes: the generator is unconditional; train with --conditional, or drop it")
    if text in names:
        return names.index(text)
    if text.isdecimal() and int(text) < len(names):
        return int(text)
    close = difflib.get_close_matches(text, names, n=1)
    hint = f"did you mean {close[0]!r}?" if close else f"choose from {', '.join(names[:20])}"
    raise ValueError(f"--classes: unknown {text!r}; {hint}")


def compare(arguments: list[str]) -> int:
    from dance.gan.compare import command

    if arguments and not arguments[0].startswith("-"):
        config = parse(command.FoldersConfig, "dance compare", command.FOLDERS, arguments)
        command.compare_folders(config)
        return 0
    config = parse(command.CompareConfig, "dance compare", command.DESCRIPTION, joined(arguments, _REPEATED))
    return INTERRUPTED if command.compare(config, arguments, named_by(arguments)) else 0
