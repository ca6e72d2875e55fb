"""The commands `dance by-hand ...`: offline runs, whose nodes exchange files.

`dance.gan.by_hand` does the work. It is imported after parsing, so that `--help` does not load torch.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Literal

from dance.base.launch import EXIT_INTERRUPTED
from dance.base.write_text import escape_invisible, format_bytes, make_file_name, quote_for_shell
from dance.cli.dispatch import Command, dispatch
from dance.cli.parsing import build_config, parse, read_flags
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import OFFLINE_PLAN_FIELDS


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    data: str = ""
    """Folder of images, a file of arrays, or the name of a dataset."""
    name: str = ""
    """Name of this node, as the other sites will see it."""
    out: str | None = None
    """File to write; None: NAME.summary."""
    image_size: int | None = None
    """Resize and centre-crop images of a folder to this many pixels per side, the same at every node."""
    image_fit: Literal["crop", "pad"] = "crop"
    """With image_size: centre-crop images that are not square, or pad them with their border's colour."""
    image_channels: int | None = None
    """Convert images of a folder to 1 (grey) or 3 (colour) channels, the same at every node."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in images of more than 8 bits, the same at every node."""


@dataclass(frozen=True, kw_only=True)
class SummaryConfig(NodeConfig):
    conditional: bool = False
    """Name the classes of the images, so that they can be sampled; the same at every node. The plan then
    needs --model painter."""


def _write_summary(arguments: list[str]) -> int:
    description = """At a node: write a summary of its images, as a file for the hub. It holds
the number of images, and cluster means as thumbnails, each of at least 100 images.

example:
  dance by-hand summary --data photos --name clinic-a"""
    return _write_node_file("summary", SummaryConfig, description, arguments)


@dataclass(frozen=True, kw_only=True)
class PlanConfig:
    files: tuple[str, ...]
    """The summaries of all nodes."""
    run: RunConfig = field(default_factory=RunConfig)
    """The settings of the run."""

    # Help and completion omit the settings that a plan does not hold.
    unused = tuple({field.name for field in fields(RunConfig)} - {*OFFLINE_PLAN_FIELDS, "out"})


def _write_plans(arguments: list[str]) -> int:
    description = """At the hub: write a plan for each node into the folder --out, from the summaries
of all. A plan holds the clusters that the node trains on, and all settings of the run.

example:
  dance by-hand plan *.summary --out plans --rounds 5000"""
    flags = read_flags(PlanConfig, "dance by-hand plan", description, arguments)
    config = build_config(PlanConfig, flags)
    from dance.gan import by_hand

    plans = by_hand.plan(config.files, config.run.out or "plans", config.run, named=flags.keys() - {"files"})
    for name, path in plans.items():
        print(f"{_describe_file(path)}: send it to {escape_invisible(name)}")
    return 0


@dataclass(frozen=True, kw_only=True)
class TrainConfig:
    data: str = ""
    """The images that the summary was made from."""
    plan: str = ""
    """The plan that the hub has sent to this node."""
    out: str | None = None
    """File to write; None: the plan's name with the suffix .generator. Checkpoints and pictures go next to
    it, in a folder with the suffix .run."""
    threads: int = 1
    """Torch threads."""
    device: str = "cpu"
    """Device to train on: cpu, cuda, cuda:1 (that GPU) or auto (cuda, if there is one)."""


def _train(arguments: list[str]) -> int:
    description = """At a node: train a generator by the hub's plan, and write it to a file for the
hub. Ctrl-C stops and saves; the same command resumes.

example:
  dance by-hand train --data photos --plan clinic-a.plan"""
    config = parse(TrainConfig, "dance by-hand train", description, arguments)
    if not config.data:
        raise ValueError("--data: give the folder of images")
    if not config.plan:
        raise ValueError("--plan: give the file that the hub has sent")
    from dance.base.transcript import mute
    from dance.gan import by_hand

    out = Path(config.out or Path(config.plan).with_suffix(".generator").name).expanduser()
    result = by_hand.train(config.plan, config.data, out, threads=config.threads, device=config.device)
    mute()  # If the terminal was closed meanwhile, further output is discarded.
    if result.interrupted:
        print(escape_invisible(f"stopped after {result.rounds} rounds; the same command resumes"))
        return EXIT_INTERRUPTED
    _print_next_step(out)
    return 0


@dataclass(frozen=True, kw_only=True)
class PrivateConfig(NodeConfig):
    out: str | None = None
    """File to write; None: NAME.private."""
    epsilon: float = 1.0
    """Privacy of each image: 1 is strong, 10 weak (docs/privacy.md)."""
    delta: float = 1e-5
    """The additive term of the guarantee; well below 1 / images."""
    num_classes: int = 0
    """With labels 0, 1, ... in arrays or a table: the number of classes, the same at every node; 0: those
    that occur, which the file then reveals."""


def _write_private_generator(arguments: list[str]) -> int:
    description = """At a node: write a differentially private generator of its labelled images, as a file
for the hub. It needs no plan; `dance by-hand join` merges those of all nodes.

example:
  dance by-hand private --data photos --name clinic-a --epsilon 1"""
    return _write_node_file("private", PrivateConfig, description, arguments)


@dataclass(frozen=True, kw_only=True)
class GaussiansConfig(NodeConfig):
    out: str | None = None
    """File to write; None: NAME.gaussians."""
    conditional: bool = False
    """Keep the labels, so that classes can be sampled; the same at every node."""
    mirror: bool = False
    """Also fit horizontally flipped images; not for text."""
    megabytes: float | None = None
    """Largest size of the clusters in the file; None: 0.248."""


def _write_gaussians(arguments: list[str]) -> int:
    description = """At a node: write a mixture of Gaussians of its images, as a file for the hub, in
seconds. It needs no plan; `dance by-hand join` merges those of all nodes.

example:
  dance by-hand gaussians --data photos --name clinic-a"""
    return _write_node_file("gaussians", GaussiansConfig, description, arguments)


@dataclass(frozen=True, kw_only=True)
class JoinConfig:
    files: tuple[str, ...]
    """The generators that the nodes have sent."""
    out: str = "runs/joined"
    """Folder for the merged run."""
    data: str | None = None
    """Real images at the hub, to compare generated ones with: a folder, a file of arrays or the name of a
    dataset. With private generators they count as public."""


def _join(arguments: list[str]) -> int:
    description = """At the hub: merge the nodes' generators into one, in the folder --out. Some may be
missing; add a late one with the same --out.

example:
  dance by-hand join *.generator --out runs/joined
  dance sample runs/joined -n 1000 --out drawn"""
    config = parse(JoinConfig, "dance by-hand join", description, arguments)
    from dance.gan import by_hand

    result = by_hand.join(config.files, config.out, data=config.data)
    print(escape_invisible(f"joined: {', '.join(result.names)}"))
    if result.missing:
        print(
            escape_invisible(
                f"missing: {', '.join(result.missing)}, for {result.share:.1%} of all images; once here, add "
                f"with `dance by-hand join FILE --out {quote_for_shell(config.out)}`"
            )
        )
    if result.evaluation is not None:
        score = "" if result.evaluation.score is None else f", score {result.evaluation.score:.2f}"
        print(f"FID {result.evaluation.fid:.3g}{score}")
    print(escape_invisible(f"draw images with `dance sample {quote_for_shell(config.out)} -n 1000`"))
    return 0


@dataclass(frozen=True, kw_only=True)
class ShowConfig:
    file: str
    """A summary, a plan, Gaussians or a generator, private or not."""
    out: str | None = None
    """Picture to write, a PNG; None: the file's name with .png added."""


def _show(arguments: list[str]) -> int:
    description = """Describe a file and draw its content: a summary's cluster means, the clusters
that a plan assigns to a node, or a generator's samples.

example:
  dance by-hand show clinic-a.summary"""
    config = parse(ShowConfig, "dance by-hand show", description, arguments)
    from dance.gan import by_hand

    print(by_hand.show(config.file, config.out))
    return 0


def _check_node_flags(config: NodeConfig) -> None:
    if not config.data:
        raise ValueError("--data: give the folder of images")
    if not config.name:
        raise ValueError("--name: give a name for this node, such as clinic-a")


def _write_node_file(kind: str, config_type: type[NodeConfig], description: str, arguments: list[str]) -> int:
    """Runs the command `kind`, which is also the name of its function and the suffix of its file."""
    config = parse(config_type, f"dance by-hand {kind}", description, arguments)
    _check_node_flags(config)
    from dance.gan import by_hand

    write = {"summary": by_hand.summary, "private": by_hand.private, "gaussians": by_hand.gaussians}[kind]
    out = config.out or f"{make_file_name(config.name, fallback='node')}.{kind}"
    _print_next_step(write(config.data, config.name, out, _make_run_config(config)))
    return 0


def _make_run_config(config: NodeConfig) -> RunConfig:
    """Returns the flags other than --data, --name and --out as the settings of a run, which share names."""
    settings = {name: value for name, value in vars(config).items() if name not in ("data", "name", "out")}
    return RunConfig(**settings)


def _print_next_step(path: Path) -> None:
    show_command = f"dance by-hand show {quote_for_shell(path)}"
    print(f"{_describe_file(path)}: look at it with `{show_command}`, then send it to the hub")


def _describe_file(path: Path) -> str:
    return escape_invisible(f"{path} ({format_bytes(path.stat().st_size)})")


COMMANDS = {
    "summary": Command("at a node: summarise its images for the hub", _write_summary),
    "plan": Command("at the hub: assign clusters of images to the nodes", _write_plans),
    "train": Command("at a node: train its generator by that plan", _train),
    "gaussians": Command("at a node: write Gaussians of its images, without a plan", _write_gaussians),
    "private": Command("at a node: write a private generator of its images", _write_private_generator),
    "join": Command("at the hub: merge the nodes' generators", _join),
    "show": Command("describe and draw one of these files", _show),
}


def choose_command(arguments: list[str]) -> int:
    return dispatch("dance by-hand", COMMANDS, arguments)
