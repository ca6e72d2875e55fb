"""`run`: checks settings, reads data, and starts the nodes."""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import tempfile
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple

from dance.base.threads import torch_threads
from dance.errors import needed_by
from dance.gan.config.model_specs import model_of
from dance.gan.config.validation import check_names
from dance.gan.models.build import doubt
from dance.gan.models.checks import check_models
from dance.gan.nodes.given_data import read_given
from dance.gan.nodes.network import HUB
from dance.gan.nodes.node_data import is_private
from dance.gan.output.commands import resume_command
from dance.gan.output.trained import export_run
from dance.gan.runner.agreement import check_networks
from dance.gan.runner.sharing import shared_models

with needed_by(__name__):
    import torch
    from torch import Tensor

from dance.bandwidth import parse_links
from dance.bandwidth.link import describe_traces
from dance.base.files import claimed
from dance.base.launch import launch, orphaned
from dance.data import ImageData
from dance.distributed.exchange import Exchange, ProcessGroupExchange, SimulatedExchange
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.algorithms import gaussians
from dance.gan.algorithms.base import build as build
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.config.process import silent
from dance.gan.config.simulation import parse_computing
from dance.gan.config.validation import validate
from dance.gan.models import Models
from dance.gan.models.custom import registered
from dance.gan.models.gaussians import LEAST
from dance.gan.models.pretrained import resnet18
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.node_data import FOLDERS, Folders, RunData, run_data, with_classes
from dance.gan.output import checkpoint
from dance.gan.output.following import Follower, OnEvaluation, check_tensorboard
from dance.gan.output.progress import say
from dance.gan.output.trained import PROGRAM
from dance.gan.runner.agreement import RUN, agreed, check_data
from dance.gan.runner.privacy import check_before_reading, check_limits, own_name, redact
from dance.gan.runner.rendezvous import MissedEndError, Rendezvous, RestartError
from dance.gan.runner.resolving import Images, Resolution, resolve
from dance.gan.runner.resuming import Start, last_common, remedies_for
from dance.gan.runner.sharing import shared
from dance.gan.runner.stopping import Stop
from dance.gan.runner.training import Result as Result
from dance.gan.runner.training import Training

_LOG = logging.getLogger("dance.gan")
# How often a node that the system has killed is restarted.
_RESTARTS = 3
_BEGINNINGS = 10  # consecutive restarts without progress after which a node gives up
_Run = Training  # the name that programs written for 0.1.0 know


@needed_by("dance.gan.run")
def run(
    config: RunConfig,
    *,
    data: Any = None,
    models: Models | None = None,
    on_evaluation: OnEvaluation | None = None,
    progress: bool = True,
    named: Collection[str] = (),
    choose: bool = False,
) -> Result:
    """Trains a generator and writes the run's folder (docs/runs.md).

    Several nodes run in local processes, unless they are simulated or torchrun has started them. Under
    torchrun an initialised process group is used and kept: a script that trains several GANs should make one.

    Args:
        config: The settings.
        data: An ImageData, a Dataset or arrays (see `dance.data.from_dataset`), in place of `config.data`.
            With the partition "folders" each D-Node has its own: under torchrun every process passes it, and
            node 0 test images or None; else pass ``{"node-1": ..., "node-2": ..., "test": ...}``.
        models: Custom networks. For your own losses, optimizers or inputs use `dance.gan.attach`.
        on_evaluation: Called with each new line of metrics.jsonl, in this process; under torchrun in that of
            node 0. An exception there ends the run.
        progress: Whether to print progress.
        named: Settings, such as "d_nodes", that override a resumed run's even at their defaults.
        choose: Choose the algorithm and its defaults as `dance train` does, unless "algorithm" is named.

    Returns:
        The folder, the rounds done and the summary.

    Raises:
        ValueError: A setting is invalid; no process has started.
        DanceError: The data cannot be read, or a node has failed.
        NonFiniteError: Training has diverged.

    Example::

        result = run(RunConfig(data="digits", d_nodes=4, simulate=True, out="runs/first"))
        print(result.fid, result.bytes_sent)
    """
    with silent(not progress):
        named = {*named, "model"} if models and choose else named
        result = _train(config, data, models, on_evaluation, named=named, choose=choose, announce=True)
        # After a stop only to replace an earlier export, which would be older than the run's pictures.
        if result.summary and (not result.interrupted or (result.folder / PROGRAM).exists()):
            export_run(result.folder, models)
    return result


def train(
    config: RunConfig,
    *,
    data: Any = None,
    models: Models | None = None,
    on_evaluation: OnEvaluation | None = None,
    named: Collection[str] = (),
) -> Result:
    """Like `run`, but without exporting the generator, which takes seconds."""
    return _train(config, data, models, on_evaluation, named=named)


@plain_torch()
def _train(
    settings: RunConfig,
    data: Any,
    models: Models | None,
    on_evaluation: OnEvaluation | None,
    *,
    named: Collection[str],
    choose: bool = False,
    announce: bool = False,
) -> Result:
    check_names(settings)
    resolution = resolve(settings, named, choose=choose)  # enough to read the images
    config, auto = resolution.config, resolution.auto
    with remedies_for(config):
        given = read_given(config, data)
    if isinstance(given, ImageData):
        given = own_name(config, given)
        config = dataclasses.replace(config, data=given.name)
    elif given is not None and given.given:
        config = dataclasses.replace(config, data="datasets")
    models = models or Models()
    with (
        registered(models.generator, "generator") as g,
        registered(models.discriminator, "discriminator") as d,
    ):
        config = dataclasses.replace(
            config, generator=g or config.generator, discriminator=d or config.discriminator
        )
        apart = under_torchrun() and not config.simulate
        validate(config, world_size=not apart)  # which all nodes check together
        if config.tensorboard and os.environ.get("RANK", "0") == "0":
            check_tensorboard()
        found = None
        if choose and config.resume is None:  # before the folder, named after the algorithm, is claimed
            found = None if apart else run_data(config, given)
            resolution = resolve(settings, named, choose=True, images=_known_images(config, found))
            own = {name: getattr(config, name) for name in ("data", "generator", "discriminator")}
            config = dataclasses.replace(resolution.config, **own)
            found = None if config.resume else found
        if announce:
            _announce(resolution)
        if apart:
            with Stop(apart=True) as stop:
                return _Rank(config, given, on_evaluation, auto, stop).train()
        name = os.urandom(7).hex()
        with claimed(config.folder, name, say):
            with remedies_for(config):
                found = found or run_data(config, given)
                config = _checked(config, found)
            if config.simulate or config.num_nodes == 1:
                count = config.num_nodes
                computing = parse_computing(config.compute, config.stragglers, count, config.seed)
                links = parse_links(config.links, count)
                for line in describe_traces(links):
                    say(line)
                exchange = SimulatedExchange(count, links, None if computing is None else computing.seconds)
                start = (
                    None if config.resume is None else Start(checkpoint.newest_readable(Path(config.resume)))
                )
                with Stop() as stop:
                    return _run(config, exchange, found, stop, start, name, on_evaluation)
            files = [shared(found)]
            if any(":" in text for text in (config.generator, config.discriminator) if text):
                files.append(shared_models(models))
            del found, given  # the processes map the file
            return _in_processes(config, files, name, on_evaluation)


def _known_images(config: RunConfig, data: RunData | None) -> Images | None:
    """Returns what `resolve` may know of the images; None if they are unread, or too few for Gaussians."""
    shape = gaussians.shape_for(config, data)
    if shape is None and data is not None and min(map(len, data.parts)) >= LEAST:
        return Images(data.parts[0].shape[1:], fill_classes=False)
    return None if shape is None else Images(shape)


def _announce(resolution: Resolution) -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":  # once at each machine
        if resolution.reason:
            say(resolution.reason)
        for text in resolution.warnings:
            _LOG.warning("warning: %s", text)


def _checked(config: RunConfig, data: RunData) -> RunConfig:
    """Returns the config with its data's classes. Raises ValueError where data and networks do not fit."""
    config = with_classes(config, data)
    channels, height, width = data.parts[0].shape[1:]
    warnings = check_models(config, (channels, height, width))
    if RUN not in os.environ and os.environ.get("LOCAL_RANK", "0") == "0":  # once at each machine
        for text in warnings:
            _LOG.warning("warning: %s", text)
    check_limits(config, data)
    if model_of(config).sketches and "model" not in config.spec.ignores:
        if (least := min(map(len, data.parts))) < LEAST:
            raise ValueError(
                f"--model painter: a node has {least} images, and needs {LEAST}; use fewer --d-nodes"
            )
        if int(os.environ.get("RANK", config.num_nodes)) >= config.num_nodes - config.d_nodes:  # no G-Node
            resnet18()
    return config


def _in_processes(
    config: RunConfig, data: Sequence[IO[bytes]], name: str, on_evaluation: OnEvaluation | None
) -> Result:
    """Starts a process for each node of the run `name`, waits, and reads the result from its folder."""
    done = 0
    if config.resume is not None:  # so that a damaged checkpoint is reported once, not by every process
        done = checkpoint.round_of(checkpoint.newest_readable(Path(config.resume)))
    follow: Callable[[], None] = lambda: None  # noqa: E731
    if on_evaluation is not None:
        follow = Follower(config.folder / "metrics.jsonl", on_evaluation, done)
    file = config.folder / "summary.json"
    before = file.stat().st_mtime_ns if file.exists() else None
    with ExitStack() as stack:
        request = stack.enter_context(tempfile.TemporaryFile())
        request.write(json.dumps(config.to_json()).encode())
        request.flush()
        files = [request.fileno(), *(stack.enter_context(file).fileno() for file in data)]
        try:
            interrupted = launch(
                "dance.gan",
                [f"/dev/fd/{number}" for number in files],
                num_processes=config.num_nodes,
                threads=config.threads,
                files=files,
                restarts=_RESTARTS,
                environment={RUN: name},
                poll=follow,
            )
        except NonFiniteError:  # which says what to do
            raise
        except DanceError as error:
            saved = checkpoint.latest(config.folder)
            if saved is None:
                raise
            raise DanceError(
                f"{error}; round {checkpoint.round_of(saved)} is saved: resume with {resume_command(config)}"
            ) from error
    if not file.exists() or file.stat().st_mtime_ns == before:  # stopped before the first round
        return Result(folder=config.folder, rounds=0, interrupted=True)
    summary = json.loads(file.read_text(encoding="utf-8"))
    interrupted = interrupted or summary["interrupted"]
    return Result(folder=config.folder, rounds=summary["rounds"], interrupted=interrupted, summary=summary)


class _Prepared(NamedTuple):
    """What a node knows before the first round: the run's settings, its name, and its data."""

    config: RunConfig
    name: str
    data: RunData


@dataclass
class _Rank:
    """A node in its own process. auto: it resumes if it finds a checkpoint."""

    config: RunConfig
    data: ImageData | Folders | None
    on_evaluation: OnEvaluation | None
    auto: bool
    stop: Stop

    def train(self) -> Result:
        """Trains with the caller's process group, or with groups of its own, which survive lost nodes."""
        config = self.config
        if torch.distributed.is_initialized():
            return self._with_others(self._prepare(self.auto, None), self.auto, None)
        rendezvous, again, failures = None, False, 0
        while True:
            kept, for_good = rendezvous, True  # node 0's store lives as long as a rendezvous does
            try:
                rendezvous = Rendezvous(config, again=again)
                return self._train_in(rendezvous)
            except MissedEndError as error:
                say(str(error))
                return Result(folder=config.folder, rounds=config.rounds, interrupted=False)
            except RestartError as error:
                again = rendezvous is not None and rendezvous.again
                failures = 0 if rendezvous is not None and rendezvous.progressed else failures + 1
                if self.stop.wanted or orphaned() or failures > _BEGINNINGS:
                    raise
                for_good = False
                if os.environ["RANK"] == "1" or os.environ.get("LOCAL_RANK", "0") == "0":
                    say(f"{error}; waiting up to {config.timeout:g} s for it")
            finally:
                if rendezvous is not None and rendezvous is not kept:
                    rendezvous.close(for_good=for_good)

    def _train_in(self, rendezvous: Rendezvous) -> Result:
        """Trains until the end, or raises RestartError."""
        prepared, run = None, rendezvous.run
        if rendezvous.late:  # it reads its data before the others have to wait for it
            with suppress(DanceError, ValueError):  # irrelevant if all start again; else it is raised below
                prepared = self._prepare(True, rendezvous)
        rendezvous.enter()
        auto = self.auto or rendezvous.again
        with rendezvous.starting():
            if prepared is None or not rendezvous.late or rendezvous.run != run:
                prepared = self._prepare(auto or rendezvous.late, rendezvous)
            if rendezvous.late:
                self.stop.join(prepared.name, rendezvous.node, rendezvous.num_nodes, rendezvous.notes)
        if rendezvous.again:  # resume from the newest checkpoint in the run's own folder
            prepared = prepared._replace(config=dataclasses.replace(prepared.config, resume=None))
        return self._with_others(prepared, auto, rendezvous)

    def _prepare(self, auto: bool, rendezvous: Rendezvous | None) -> _Prepared:
        """Agrees with all nodes on the settings, and reads this one's data."""
        gather, node = rendezvous.all_gather if rendezvous else _all_gather, int(os.environ["RANK"])
        config, name = agreed(self.config, gather, auto=auto)
        validate(config)
        check_before_reading(config, node, self.data)
        # The run that a late node would join may have been stopped and have ended.
        if rendezvous is None or not rendezvous.late:
            self.stop.join(name, node, config.num_nodes, rendezvous.notes if rendezvous else None)
        with claimed(config.folder, name, say), remedies_for(config):
            found = run_data(config, self.data, gather)
            if found.real is not None and config.partition != FOLDERS:
                check_data(found.real, gather, private=is_private(config))
        config = _checked(config, found)
        check_networks(config, found.parts[0].shape[1:], gather)
        return _Prepared(config, name, found)

    def _with_others(self, prepared: _Prepared, auto: bool, rendezvous: Rendezvous | None) -> Result:
        """Trains from the newest common checkpoint; with `auto` from the start if there is none."""
        (config, name, data), start = prepared, None
        exchange = rendezvous.exchange() if rendezvous else ProcessGroupExchange(timeout_s=config.timeout)
        node, d_nodes = exchange.nodes[0], range(config.num_nodes - config.d_nodes, config.num_nodes)
        folder = Path(config.resume or config.folder)
        gather = rendezvous.all_gather if rendezvous else _all_gather
        with claimed(config.folder, name, say):
            if (config.resume is not None or auto) and not (rendezvous and rendezvous.late):
                with rendezvous.starting() if rendezvous else nullcontext():
                    try:
                        start = last_common(folder, node, gather, d_nodes, own_models=config.spec.own_models)
                    except DanceError as error:
                        if not auto or isinstance(error, PeerError):
                            raise
                        if node == HUB:
                            say(f"{str(error).partition(';')[0]}; starting a new run")
            return _run(config, exchange, data, self.stop, start, name, self.on_evaluation, rendezvous)


def _all_gather(values: Tensor) -> Tensor:
    """Returns the vectors of all ranks, a row each. Raises PeerError if another rank has ended."""
    rows = [torch.empty_like(values) for _ in range(torch.distributed.get_world_size())]
    try:
        torch.distributed.all_gather(rows, values)
    except RuntimeError as error:
        raise PeerError("another node ended before the first round; its own terminal says why") from error
    return torch.stack(rows)


def _run(
    config: RunConfig,
    exchange: Exchange,
    data: RunData,
    stop: Stop,
    start: Start | None,
    session: str,
    on_evaluation: OnEvaluation | None,
    rendezvous: Rendezvous | None = None,
) -> Result:
    data = redact(config, data)
    warning = doubt(config, data.parts[0].shape[1:]) if HUB in exchange.nodes else None
    for text in filter(None, (*data.lines, warning)):  # before networks for these images are built
        say(text)
    try:
        with torch_threads(config.threads):
            algorithm = build(config, exchange, data.parts)
            with rendezvous.starting() if rendezvous else nullcontext():
                training = Training(
                    config, data, algorithm, stop, start=start, session=session, rendezvous=rendezvous
                )
            return training.train(on_evaluation)
    except NonFiniteError as error:
        stop.tell(str(error))
        raise
    except PeerError as error:
        if not isinstance(error, RestartError) and (why := stop.told()) is not None:  # a peer has diverged
            raise NonFiniteError(why) from error
        if stop.wanted:  # and another node has ended before its first round
            raise KeyboardInterrupt from None
        raise
