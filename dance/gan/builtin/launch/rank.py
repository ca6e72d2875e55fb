"""One node of a run in a process of its own, under torchrun's environment variables.

The nodes meet in a `Rendezvous`, agree on their settings, read their data and choose a checkpoint. If node 0
(the hub) is lost, all get a `RestartError` and go through these steps again.
"""

from __future__ import annotations

import dataclasses
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from dance.base.files import lock_folder
from dance.base.launch import is_orphaned
from dance.data import ImageData
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.settings_check import Gather
from dance.errors import DanceError, PeerError, RunEndedError
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.node_data import FOLDERS, Folders, RunData, is_private, run_data
from dance.gan.builtin.launch.privacy import check_before_reading
from dance.gan.builtin.launch.starting import fit_config_to_data, train_nodes
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.session.agreement import agree_on_settings, check_data, check_networks
from dance.gan.builtin.session.rendezvous import Rendezvous, RestartError
from dance.gan.builtin.session.reports import Result
from dance.gan.builtin.session.resuming import Start, find_common_checkpoint, strip_remedy
from dance.gan.builtin.session.session import Session
from dance.gan.builtin.session.stopping import Stop
from dance.gan.builtin.session.stored_labels import recall_labels

_MAX_FAILED_STARTS = 10  # consecutive restarts without progress after which a node gives up


@dataclass(frozen=True)
class _Setup:
    """The settings, the session id and the data with which a node enters its first round."""

    config: RunConfig
    session: str
    data: RunData


@dataclass
class Rank:
    """The node of this process. With `auto_resume` it resumes if it finds a checkpoint."""

    config: RunConfig
    data: ImageData | Folders | None
    on_evaluation: OnEvaluation | None
    auto_resume: bool
    stop: Stop

    def train(self) -> Result:
        """Trains with the caller's process group, or with groups of its own, which survive lost nodes."""
        if torch.distributed.is_initialized():
            setup = self._prepare(None, auto_resume=self.auto_resume)
            return self._resume_and_train(setup, None, auto_resume=self.auto_resume)
        return self._train_with_restarts()

    def _train_with_restarts(self) -> Result:
        """Meets the other nodes and trains, and does so again after each RestartError."""
        config = self.config
        rendezvous = None
        has_trained = False
        failed_starts = 0
        while True:
            # This reference keeps node 0's store alive, which lives as long as a rendezvous does.
            previous_rendezvous = rendezvous
            will_retry = False
            try:
                rendezvous = Rendezvous(config, has_trained=has_trained)
                return self._join_and_train(rendezvous)
            except RunEndedError:  # The run is complete, and a launcher must not start this node again.
                say(f"the run has ended without node {os.environ['RANK']}")
                return Result(folder=config.folder, rounds=config.rounds, interrupted=False)
            except RestartError as error:
                failed_starts += 1
                if rendezvous is not None:
                    has_trained = rendezvous.has_trained
                    if rendezvous.has_progressed:
                        failed_starts = 0
                if self.stop.is_requested_anywhere or is_orphaned() or failed_starts > _MAX_FAILED_STARTS:
                    raise
                will_retry = True
                # Print once per machine. Node 1 speaks for the machine of node 0, which may be the lost one.
                if os.environ["RANK"] == "1" or os.environ.get("LOCAL_RANK", "0") == "0":
                    say(f"{error}; waiting up to {config.timeout:g} s for it")
            finally:
                if rendezvous is not None and rendezvous is not previous_rendezvous:
                    rendezvous.close(will_retry=will_retry)

    def _join_and_train(self, rendezvous: Rendezvous) -> Result:
        """Enters the group and trains until the end, or raises RestartError."""
        setup = None
        run_id = rendezvous.run_id
        if rendezvous.is_late:
            # Read the data before the others have to wait for it. An error is irrelevant if all nodes
            # start again, and otherwise it is raised below.
            with suppress(DanceError, ValueError):
                setup = self._prepare(rendezvous, auto_resume=True)
        rendezvous.enter()
        auto_resume = self.auto_resume or rendezvous.has_trained
        with rendezvous.guard_startup():
            joins_same_run = rendezvous.is_late and rendezvous.run_id == run_id
            if setup is None or not joins_same_run:
                setup = self._prepare(rendezvous, auto_resume=auto_resume or rendezvous.is_late)
            if rendezvous.is_late:
                self.stop.join(setup.session, rendezvous.node, rendezvous.num_nodes, rendezvous.notes)
        if rendezvous.has_trained:
            # The newest checkpoint is in the run's own folder, not in the one that --resume named.
            config = dataclasses.replace(setup.config, resume=None)
            setup = dataclasses.replace(setup, config=config)
        return self._resume_and_train(setup, rendezvous, auto_resume=auto_resume)

    def _prepare(self, rendezvous: Rendezvous | None, *, auto_resume: bool) -> _Setup:
        """Agrees with all nodes on the settings, and reads this node's data."""
        gather = _all_gather if rendezvous is None else rendezvous.all_gather
        node = int(os.environ["RANK"])
        config, session = agree_on_settings(self.config, gather, auto_resume=auto_resume)
        validate(config)
        check_before_reading(config, node, self.data)
        if rendezvous is None:
            self.stop.join(session, node, config.num_nodes)
        elif not rendezvous.is_late:  # The run that a late node would join may have been stopped.
            self.stop.join(session, node, config.num_nodes, rendezvous.notes)
        with lock_folder(config.folder, session, say):
            data = run_data(config, self.data, gather, history=recall_labels(config, gather))
            if data.real is not None and config.partition != FOLDERS:
                check_data(data.real, gather, private=is_private(config))
        config = fit_config_to_data(config, data)
        check_networks(config, data.parts[0].shape[1:], gather)
        return _Setup(config, session, data)

    def _resume_and_train(self, setup: _Setup, rendezvous: Rendezvous | None, *, auto_resume: bool) -> Result:
        """Trains, from the newest common checkpoint if the run resumes."""
        config = setup.config
        if rendezvous is None:
            exchange = ProcessGroupExchange(timeout_s=config.timeout)
        else:
            exchange = rendezvous.make_exchange()
        node = exchange.nodes[0]
        with lock_folder(config.folder, setup.session, say):
            start = None
            if rendezvous is None:
                start = _find_start(config, node, _all_gather, auto_resume=auto_resume)
            elif not rendezvous.is_late:  # A late node gets its state when the others admit it.
                with rendezvous.guard_startup():
                    start = _find_start(config, node, rendezvous.all_gather, auto_resume=auto_resume)
            session = Session(
                config=config,
                data=setup.data,
                exchange=exchange,
                stop=self.stop,
                id=setup.session,
                start=start,
                rendezvous=rendezvous,
            )
            return train_nodes(session, self.on_evaluation)


def _find_start(config: RunConfig, node: int, gather: Gather, *, auto_resume: bool) -> Start | None:
    """Returns the newest common checkpoint, or None for a new run. `auto_resume` allows it to be missing."""
    if config.resume is None and not auto_resume:
        return None
    folder = Path(config.resume) if config.resume else config.folder
    d_nodes = range(config.num_nodes - config.d_nodes, config.num_nodes)
    try:
        return find_common_checkpoint(folder, node, gather, d_nodes, own_models=config.spec.own_models)
    except DanceError as error:
        if not auto_resume or isinstance(error, PeerError):
            raise
        if node == HUB:
            say(f"{strip_remedy(error)}; starting a new run")
        return None


def _all_gather(values: Tensor) -> Tensor:
    """Returns the vectors of all ranks, a row each. Raises PeerError if another rank has ended."""
    rows = [torch.empty_like(values) for _ in range(torch.distributed.get_world_size())]
    try:
        torch.distributed.all_gather(rows, values)
    except RuntimeError as error:
        raise PeerError("another node ended before the first round; its own terminal says why") from error
    return torch.stack(rows)
