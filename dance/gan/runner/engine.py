"""run(RunConfig) -> Result: checks settings, reads data, and starts the nodes."""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, Any

from dance.errors import needed_by

with needed_by(__name__):
    import torch
    from torch import Tensor

from dance.bandwidth import parse_links
from dance.base.files import claimed
from dance.base.launch import launch, orphaned
from dance.base.write_text import in_shell
from dance.data import ImageData, from_dataset
from dance.data.sources import names
from dance.distributed.exchange import Exchange, ProcessGroupExchange, SimulatedExchange
from dance.distributed.same import Gather
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.algorithms.base import build as build
from dance.gan.algorithms.moments.covered import check_before_reading, check_limits, covered, own_name
from dance.gan.config import RunConfig, under_torchrun
from dance.gan.config.computing import parse_computing
from dance.gan.config.validation import validate
from dance.gan.models import Models
from dance.gan.models.build import check_models
from dance.gan.models.custom import is_here_only, registered
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.parts import FOLDERS, Folders, RunData, fit_of, run_data, with_classes
from dance.gan.output import checkpoint
from dance.gan.output.following import Follower, OnEvaluation, check_tensorboard
from dance.gan.output.progress import say, silent
from dance.gan.output.trained import PROGRAM, export, load_generator
from dance.gan.runner.agreement import RUN, agreed, check_data
from dance.gan.runner.crew import Crew, MissedEndError, RestartError
from dance.gan.runner.resolving import Resolution, resolve
from dance.gan.runner.resuming import Start, last_common
from dance.gan.runner.sharing import shared
from dance.gan.runner.stopping import Stop, stopping
from dance.gan.runner.training import Training, in_words, introduce

_LOG = logging.getLogger("dance.gan")
# How often a node is started again that the system has killed.
_RESTARTS = 3
_BEGINNINGS = 10  # in a row, without a round, after which a node gives up
_Run = Training  # the name that programs written for 0.1.0 know


@dataclass(frozen=True, kw_only=True)
class Result:
    """The end of a run; `summary` is summary.json, and empty in processes other than that of node 0."""

    folder: Path
    rounds: int
    interrupted: bool
    summary: Mapping[str, Any] = field(default_factory=dict)

    @property
    def score(self) -> float | None:
        """Inception score by our own classifier; None without labels."""
        return self.summary.get("score")

    @property
    def fid(self) -> float | None:
        """Frechet distance on that classifier's features; only comparable on the same data."""
        return self.summary.get("fid")

    @property
    def bytes_sent(self) -> int:
        """Bytes sent by all nodes, headers included."""
        return int(self.summary.get("bytes_sent", 0))

    @property
    def raw_bytes(self) -> int:
        """Bytes of the same messages without compression."""
        return int(self.summary.get("raw_bytes", 0))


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
    """Trains as `config` says and writes the run's folder, at its end with the generator as a file.

    data: an ImageData, or a Dataset or arrays (see dance.data.from_dataset), in place of `config.data`.
    models: own networks; functions that cannot be imported by name need `simulate`.
    on_evaluation: called after every evaluation with its figures, a line of metrics.jsonl; in this process,
    and under torchrun in that of node 0. What it raises ends the run. progress: whether to print it.
    Under torchrun an initialised process group is used, and kept: a script that trains several GANs should
    make one. named: settings such as "d_nodes" that a resumed run takes over even at their defaults.
    choose: choose the algorithm and its defaults as `dance train` does, unless "algorithm" is named.
    Other runs over several nodes start local processes, unless they are simulated. Raises
    ValueError for a bad value and DanceError for missing data, both before any process starts, and DanceError
    for a failed node.
    """
    with silent(not progress):
        resolution = resolve(config, named, choose=choose)
        if os.environ.get("LOCAL_RANK", "0") == "0":  # once at each machine
            if resolution.reason:
                say(resolution.reason)
            for text in resolution.warnings:
                _LOG.warning("warning: %s", text)
        result = _train(resolution, data, models, on_evaluation)
        _export(result, models)
    return result


def _export(result: Result, models: Models | None) -> None:
    """Writes the generator as a file, unless the run was stopped."""
    # A file of an earlier end would otherwise be older than the run's pictures.
    if result.summary and (not result.interrupted or (result.folder / PROGRAM).exists()):
        try:
            export(load_generator(result.folder, models=models), result.folder)
        except Exception as error:  # of networks that torch.export does not take, or a full disk
            say(f"{result.folder / PROGRAM} is not written: {in_words(error)}")
        except KeyboardInterrupt:
            say(f"{result.folder / PROGRAM} is not written")


def train(
    config: RunConfig,
    *,
    data: Any = None,
    models: Models | None = None,
    on_evaluation: OnEvaluation | None = None,
    named: Collection[str] = (),
) -> Result:
    """Does what `run` does, without the generator as a file, whose export takes seconds."""
    return _train(resolve(config, named), data, models, on_evaluation)


@plain_torch()
def _train(
    resolution: Resolution, data: Any, models: Models | None, on_evaluation: OnEvaluation | None
) -> Result:
    config, auto = resolution.config, resolution.auto
    given = data
    if data is not None and not isinstance(data, (ImageData, Folders)):
        given = from_dataset(data, fit=fit_of(config))
    if isinstance(given, ImageData):
        given = own_name(config, given)
        config = dataclasses.replace(config, data=given.name)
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
        if apart:
            return _under_torchrun(config, given, on_evaluation, auto)
        name = os.urandom(7).hex()
        with claimed(config.folder, name, say):
            found = run_data(config, given)
            config = _checked(config, found)
            if config.simulate or config.num_nodes == 1:
                count = config.num_nodes
                computing = parse_computing(config.compute, config.stragglers, count, config.seed)
                exchange = SimulatedExchange(
                    count, parse_links(config.links, count), None if computing is None else computing.seconds
                )
                start = (
                    None if config.resume is None else Start(checkpoint.newest_readable(Path(config.resume)))
                )
                with stopping() as stop:
                    return _run(config, exchange, found, stop, start, name, on_evaluation)
            files = [shared(found)]
            del found, given  # the processes map the file
            return _in_processes(config, files, name, on_evaluation)


def _checked(config: RunConfig, data: RunData) -> RunConfig:
    """Returns the config with its data's classes. Raises ValueError where data and networks do not fit."""
    config = with_classes(config, data)
    channels, height, width = data.parts[0].shape[1:]
    check_models(config, (channels, height, width))
    check_limits(config, data)
    return config


def _in_processes(
    config: RunConfig, data: Sequence[IO[bytes]], name: str, on_evaluation: OnEvaluation | None
) -> Result:
    """Starts a process for each node of the run `name`, waits, and reads the result from its folder."""
    for text in (config.generator, config.discriminator):
        if text is not None and is_here_only(text):
            raise ValueError(
                "models: other processes cannot import a lambda, an inner function or one of a script; put "
                "it into a module of its own, or use RunConfig(simulate=True)"
            )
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
                f"{error}; round {checkpoint.round_of(saved)} is saved: "
                f"`dance train --resume {in_shell(config.folder)}` goes on from there"
            ) from error
    if not file.exists() or file.stat().st_mtime_ns == before:  # stopped before the first round
        return Result(folder=config.folder, rounds=0, interrupted=True)
    summary = json.loads(file.read_text(encoding="utf-8"))
    interrupted = interrupted or summary["interrupted"]
    return Result(folder=config.folder, rounds=summary["rounds"], interrupted=interrupted, summary=summary)


def _under_torchrun(
    config: RunConfig, data: ImageData | Folders | None, on_evaluation: OnEvaluation | None, auto: bool
) -> Result:
    """Trains with the process group of the caller, or with groups of its own, which survive lost nodes."""
    with stopping(apart=True) as stop:
        if torch.distributed.is_initialized():
            own = _prepare(config, data, stop, _everyone, auto)
            exchange = ProcessGroupExchange(timeout_s=config.timeout)
            return _with_others(own, exchange, stop, on_evaluation, _everyone, auto)
        crew, again, failures = None, False, 0
        while True:
            kept, for_good = crew, True  # node 0's store lives as long as a crew does
            try:
                crew = Crew(config, again=again)
                return _in_crew(config, data, on_evaluation, auto, stop, crew)
            except MissedEndError as error:
                say(str(error))
                return Result(folder=config.folder, rounds=config.rounds, interrupted=False)
            except RestartError as error:
                again = crew is not None and crew.again
                failures = 0 if crew is not None and crew.progressed else failures + 1
                if stop.wanted or orphaned() or failures > _BEGINNINGS:
                    raise
                for_good = False
                if os.environ["RANK"] == "1" or os.environ.get("LOCAL_RANK", "0") == "0":
                    say(f"{error}; waiting up to {config.timeout:g} s for it")
            finally:
                if crew is not None and crew is not kept:
                    crew.close(for_good=for_good)


def _in_crew(
    config: RunConfig,
    data: ImageData | Folders | None,
    on_evaluation: OnEvaluation | None,
    auto: bool,
    stop: Stop,
    crew: Crew,
) -> Result:
    """Trains until the end, or raises RestartError."""
    prepare = partial(_prepare, config, data, stop, crew.everyone, crew=crew)
    prepared, run = None, crew.run
    if crew.late:  # it reads its data before the others have to wait for it
        with suppress(DanceError, ValueError):  # of no matter if all begin anew; else it is raised below
            prepared = prepare(auto=True)
    crew.enter()
    auto = auto or crew.again
    with crew.starting():
        if prepared is None or not crew.late or crew.run != run:
            prepared = prepare(auto=auto or crew.late)
        if crew.late:
            _hear_others(stop, prepared.name, crew)
    if crew.again:  # with what has been saved since the beginning
        prepared = dataclasses.replace(prepared, config=dataclasses.replace(prepared.config, resume=None))
    return _with_others(prepared, crew.exchange(), stop, on_evaluation, crew.everyone, auto, crew)


def _hear_others(stop: Stop, name: str, crew: Crew | None) -> None:
    stop.join(name, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), crew.notes if crew else None)


@dataclass(frozen=True)
class _Prepared:
    """What a node knows before the first round: the run's settings, its name, and its data."""

    config: RunConfig
    name: str
    data: RunData


def _prepare(
    config: RunConfig,
    data: ImageData | Folders | None,
    stop: Stop,
    everyone: Gather,
    auto: bool,
    crew: Crew | None = None,
) -> _Prepared:
    """Agrees with all nodes on the settings, and reads this one's data."""
    config, name = agreed(config, everyone, auto=auto)
    validate(config)
    if data is None:
        check_before_reading(config, int(os.environ["RANK"]))
    if crew is None or not crew.late:  # the run that it would join may have been stopped and have ended
        _hear_others(stop, name, crew)
    with claimed(config.folder, name, say):
        found = run_data(config, data, everyone)
        if found.real is not None and config.partition != FOLDERS:
            private = config.spec.private and config.data not in names()
            check_data(found.real, everyone, private=private)
    return _Prepared(_checked(config, found), name, found)


def _with_others(
    prepared: _Prepared,
    exchange: ProcessGroupExchange,
    stop: Stop,
    on_evaluation: OnEvaluation | None,
    everyone: Gather,
    auto: bool,
    crew: Crew | None = None,
) -> Result:
    config, start = prepared.config, None
    with claimed(config.folder, prepared.name, say):
        if (config.resume is not None or auto) and not (crew and crew.late):
            with crew.starting() if crew else nullcontext():
                start = _start(config, exchange.nodes[0], auto, everyone)
        return _run(config, exchange, prepared.data, stop, start, prepared.name, on_evaluation, crew)


def _start(config: RunConfig, node: int, auto: bool, everyone: Gather) -> Start | None:
    """Returns where all nodes go on, or None: where there is nothing, "auto" begins."""
    d_nodes = range(config.num_nodes - config.d_nodes, config.num_nodes)
    folder = Path(config.resume or config.folder)
    try:
        return last_common(folder, node, everyone, d_nodes, own_models=config.spec.own_models)
    except DanceError as error:
        if not auto or isinstance(error, PeerError):
            raise
        if node == 0:
            say(f"{str(error).partition(';')[0]}; starting a new run")
        return None


def _everyone(values: Tensor) -> Tensor:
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
    crew: Crew | None = None,
) -> Result:
    threads = torch.get_num_threads()
    torch.set_num_threads(config.threads)
    try:
        data = covered(config, data)
        introduce(config, exchange, data)
        algorithm = build(config, exchange, data.parts)
        with crew.starting() if crew else nullcontext():
            training = Training(
                config, exchange, data, algorithm, stop, start=start, session=session, crew=crew
            )
        training.on_evaluation = on_evaluation
        training.train()
        return Result(
            folder=config.folder,
            rounds=training.done,
            interrupted=training.interrupted,
            summary=training.summary,
        )
    except NonFiniteError as error:
        stop.tell(str(error))
        raise
    except RestartError:
        if stop.wanted:
            raise KeyboardInterrupt from None
        raise
    except PeerError as error:
        if (why := stop.told()) is not None:  # another node has diverged
            raise NonFiniteError(why) from error
        if stop.wanted:  # and another node has ended before its first round
            raise KeyboardInterrupt from None
        raise
    finally:
        torch.set_num_threads(threads)
