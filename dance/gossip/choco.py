"""Compressed gossip of a model's parameters over a process group: one line in a training loop.

A `GossipNode` does the arithmetic, and an exchange carries its packets. If the run can survive lost ranks, a
`GossipReplica` runs the rounds, and replaces the node and the exchange whenever the ranks change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from hashlib import blake2b
from typing import Any
from weakref import finalize

import torch
import torch.distributed as dist

from dance.base.snapshot import (
    HasRankState,
    check_snapshot_rank,
    rank_and_world,
    unwrap_snapshot,
    wrap_snapshot,
)
from dance.codecs import Codec, Like
from dance.codecs import codec as to_codec
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.exchange import ProcessGroupExchange
from dance.distributed.groups.model_tensors import ModelTensors, Parameters
from dance.distributed.groups.settings_check import GroupGather, check_same, gather_settings
from dance.distributed.members import Members
from dance.gossip.node import GossipNode
from dance.gossip.replica import GossipReplica, agree_on_halving, can_survive_losses, make_replica
from dance.gossip.step_size import GossipOptions
from dance.topology import Topology


class ChocoGossip(HasRankState):
    """Averages parameters with the neighbours in a graph, in one compressed packet to each per `step`.

    The constructor copies a module's frozen parameters and buffers from rank 0; they are not averaged later.
    For parameters on one CUDA device the gossip state lives there, and only packets cross to the host.
    To copy or pickle this object, do so together with the module.

    Without ``members``, three or more processes with a TCP rendezvous survive the loss of a minority, but a
    lost one cannot rejoin. Under torchrun and `dance join` a lost rank ends the run.

    It keeps two copies of the weights and one more per neighbour, or three in all with ``memory="sum"``.
    Freeze layers before you construct it: one that is frozen later is still averaged, and gets the errors of
    the codec. With ``members``, the nodes train on for up to 30 seconds while a round is late, and leave out
    a node that has not answered for 45.

    Args:
        parameters: A module, ``module.named_parameters()``, or a mapping of names to float32 tensors, with
            equal names and shapes at all ranks. They are changed in place.
        topology: An undirected graph; a rank's position in it is its rank in ``group``.
        codec: The codec of the packets; `codec` may be set before any step.
        step_size: The gossip step size; "auto" is known to work for the codec and the graph.
        group: The process group; None is the default one. A group without gloo gets a gloo twin.
        options: Further options.
        members: In place of ``group``: lost nodes are dropped, restarted ones copy a neighbour's model, and a
            node with NaN or infinity in its weights returns to those of its last round.

    Raises:
        ValueError: The ranks differ in settings or model, or a parameter is not float32.

    Example:
        >>> gossip = dance.ChocoGossip(model, dance.topology.ring(8), "sign")
        >>> gossip.step()  # after each optimizer.step()
    """

    _has_stepped = False
    _saved_round: int | None = None  # of a loaded snapshot, until the members continue from it

    def __init__(
        self,
        parameters: Parameters,
        topology: Topology,
        codec: Like,
        step_size: float | str = "auto",
        group: dist.ProcessGroup | None = None,
        *,
        options: GossipOptions | None = None,
        members: Members | None = None,
    ) -> None:
        self._model = ModelTensors.from_parameters("gossip", parameters)
        self._parameters = self._model.trained
        _check_float32(self._parameters)
        if options is None:
            options = GossipOptions()
        options = replace(options, codec=codec, step_size=step_size)
        # Unequal step sizes would move the mean, and "auto" derives the step size from codec and graph.
        settings = {
            "topology": str(topology),
            "step_size": step_size,
            "codec": str(to_codec(codec)) if step_size == "auto" else None,
        }
        if members is not None and group is not None:
            raise ValueError("gossip: members make their own groups; pass them or a group, not both")
        self._replica: GossipReplica | None = None
        if members is not None:
            self._replica = GossipReplica(members, topology, self._model, settings)
        elif can_survive_losses(topology, group):
            self._replica = make_replica(topology, self._model, settings)
            finalizer = finalize(self, self._replica.leave)
            finalizer.atexit = False  # members leave at exit anyway
        with self._model.inference_mode():
            numel = sum(parameter.numel() for parameter in self._parameters.values())
            theta = torch.empty(numel, dtype=torch.float32, device=self._choose_device())
            self._views = self._split_by_parameter(theta)
            self._read_parameters(options, at_start=True)
            if self._replica is None:
                self._group = group
                self.exchange = ProcessGroupExchange(group)
                self._node = self._make_first_node(theta, topology, options, settings)
            else:
                self._start_replica(self._replica, theta, topology, options, settings)
                self._adopt_replica_state(self._replica)

    def _choose_device(self) -> torch.device:
        """Returns the device of the gossip state. That of a model on several GPUs might not fit on one."""
        devices = {parameter.device for parameter in self._parameters.values()}
        if len(devices) > 1:
            return torch.device("cpu")
        return coding_device(self._model.device)

    def _start_replica(
        self,
        replica: GossipReplica,
        theta: torch.Tensor,
        topology: Topology,
        options: GossipOptions,
        settings: Mapping[str, object],
    ) -> None:
        """Begins a run together with all nodes, or else joins the one in progress."""
        while replica.starts_together:
            self.exchange = replica.exchange
            try:
                replica.begin(self._make_first_node(theta, topology, options, settings))
                return
            except RuntimeError:  # a node was lost meanwhile
                replica.enter_again()
        replica.join(theta, options)

    def _make_first_node(
        self, theta: torch.Tensor, topology: Topology, options: GossipOptions, settings: Mapping[str, object]
    ) -> GossipNode:
        """Returns this rank's node for a run that all ranks start together."""
        if topology.num_nodes != self.exchange.num_nodes:
            raise ValueError(
                f"gossip: {topology} needs as many ranks, the group has {self.exchange.num_nodes}"
            )
        group = self.exchange.group
        host_theta = theta.cpu()
        host_model = replace(self._model, trained=self._split_by_parameter(host_theta))
        check_same("gossip", settings, group)
        host_model.synchronize(host_model.frozen, host_model.buffers, group=group)  # copies them from rank 0
        # The public copies start from the weights if all nodes have the same ones, as usual, else from zero.
        reference = theta if _is_equal_at_all_ranks(host_theta, group) else torch.zeros_like(theta)
        rank = self.exchange.nodes[0]  # the only node of this process
        return GossipNode(theta, topology, rank, options, reference=reference)

    def __getstate__(self) -> dict[str, object]:
        """Returns the attributes to pickle or copy, without the replica and the views of theta."""
        state = {name: value for name, value in vars(self).items() if name != "_views"}
        if self._replica is None:
            return state
        return {**state, "_replica": None, "_group": None, "exchange": None}  # a copy is not fault-tolerant

    def __setstate__(self, state: Mapping[str, object]) -> None:
        """Restores a pickle or a copy. One that was fault tolerant continues in the default group."""
        vars(self).update(state)
        self._replica = None
        if state["exchange"] is None:
            self.exchange = ProcessGroupExchange()
        self._views = self._split_by_parameter(self._node.theta)

    @property
    def codec(self) -> Codec:
        """The codec of the next packet. Setting it also changes an automatic step size."""
        return self._node.codec

    @codec.setter
    def codec(self, codec: Like) -> None:
        self._node.codec = codec

    @property
    def step_size(self) -> float:
        """The current step size, which is halved whenever the ranks detect divergence."""
        return self._node.step_size

    @property
    def round(self) -> int:
        """The number of rounds of gossip so far."""
        return max(self._node.round, self._saved_round or 0)

    @property
    def members(self) -> Members | None:
        """The ``members`` passed to the constructor."""
        if self._replica is None or not self._replica.has_user_members:
            return None
        return self._replica.members

    def step(self) -> None:
        """Exchanges packets with the neighbours and moves the parameters, in place. All ranks call it.

        With ``members``, calls are skipped while a link is very slow, so end the training loop by `round`.

        Raises:
            NonFiniteError: A parameter is not finite; nothing was sent. With ``members`` only in the third
                consecutive step, and the other nodes continue.
            ValueError: A parameter was unfrozen after the constructor.
        """
        self._model.check_frozen()
        self._has_stepped = True
        replica = self._replica
        if replica is not None and replica.is_at_start and replica.compare_first_rounds():
            self._saved_round = None  # the loaded copies match, so the resume is exact
        self._finish_loading()
        if replica is not None and replica.should_skip_round():
            return
        with self._model.inference_mode():
            self._read_parameters(self._node.options)
            if replica is None:
                inbox = self.exchange.deliver(self._node.messages(), self._node.expected())
                self._node.receive({message.source: message.packet for message in inbox})
                self._write_parameters()
                agree_on_halving(self._node, self.exchange)
            else:
                replica.recovery.run(replica.run_round)
                self._adopt_replica_state(replica)

    def _adopt_replica_state(self, replica: GossipReplica) -> None:
        """Adopts the node and the group of ``replica``, which change when nodes are lost or join."""
        self._node = replica.node
        self._group = replica.recovery.roster.group.process_group
        self.exchange = replica.exchange
        self._write_parameters()

    def close(self) -> None:
        """Leaves a run that survives lost nodes, and otherwise does nothing: gossip registers no hooks."""
        if self._replica is not None:
            self._replica.leave()

    def rejoin(self, state: Mapping[str, Any]) -> None:
        """With ``members``: resumes from this node's `state_dict`, after its parameters were loaded.

        If the other nodes are ahead, it keeps their model instead; those that are behind take this one.
        They need not call it.
        """
        if self._replica is None:
            raise ValueError("gossip: rejoin needs members; call load_state_dict at all ranks instead")
        self._saved_round = int(unwrap_snapshot(state)["round"])
        self._finish_loading()

    def _finish_loading(self) -> None:
        """Continues from the loaded parameters, unless theta, the model of the run, is newer."""
        saved_round = self._saved_round
        self._saved_round = None
        if saved_round is None or self._replica is None:
            return
        with self._model.inference_mode():
            if saved_round >= self._node.round and self._read_parameters(self._node.options):
                self._replica.load(saved_round)
                self._replica.recovery.recover()
            self._adopt_replica_state(self._replica)

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot on the CPU, by parameter name. The module saves the parameters themselves."""
        state = self._node.state_dict()
        for key, vector in _select_vectors(state).items():
            del state[key]
            for name, view in self._split_by_parameter(vector).items():
                state[f"{key}/{name}"] = view.to("cpu", copy=True)
        for key, value in state.items():
            if isinstance(value, torch.Tensor):  # the guards' samples
                state[key] = value.cpu()
        return wrap_snapshot(state)

    def _state_group(self) -> dist.ProcessGroup | None:
        """Returns the group over which `full_state_dict` gathers the snapshots of all ranks."""
        return self._group

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads this rank's part of a snapshot. Raises ValueError for another graph or model.

        With ``members`` the first step acts like `rejoin`, unless all nodes have loaded the same round.
        """
        replica = self._replica
        if replica is None or not replica.has_user_members or self._has_stepped:
            self._load_snapshot(state)
            return
        if replica.is_at_start:
            self._load_snapshot(state)
        snapshot = state["ranks"][0] if "ranks" in state else state
        self._saved_round = int(unwrap_snapshot(snapshot)["round"])

    def _load_snapshot(self, state: Mapping[str, Any]) -> None:
        if "ranks" in state:  # a `full_state_dict`
            rank, world_size = rank_and_world(self._group)
            if len(state["ranks"]) != world_size:
                raise ValueError(
                    f"gossip: the snapshot is of {len(state['ranks'])} ranks, not {world_size}, so "
                    "neighbours differ; load the parameters only, and gossip starts from them"
                )
            state = state["ranks"][rank]
        check_snapshot_rank(state, "gossip")
        state = unwrap_snapshot(state)
        node_state = {key: value for key, value in state.items() if "/" not in key}
        # A snapshot of the current node supplies vectors of the right names and sizes to fill.
        for key, vector in _select_vectors(self._node.state_dict()).items():
            self._load_vector(key, vector, state)
            node_state[key] = vector
        self._node.load_state_dict(node_state)

    def _load_vector(self, key: str, vector: torch.Tensor, state: Mapping[str, torch.Tensor]) -> None:
        """Fills the public copy ``vector`` from the entries "KEY/PARAMETER" of a snapshot."""
        for name, view in self._split_by_parameter(vector).items():
            saved_tensor = state.get(f"{key}/{name}")
            if saved_tensor is None or saved_tensor.shape != view.shape:
                raise ValueError(f"gossip: the state has no {key} of {name!r} with shape {tuple(view.shape)}")
            view.copy_(saved_tensor)

    def _split_by_parameter(self, vector: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns views of ``vector`` with the names and shapes of the parameters."""
        views = {}
        start = 0
        for name, parameter in self._parameters.items():
            views[name] = vector[start : start + parameter.numel()].view(parameter.shape)
            start += parameter.numel()
        return views

    @torch.no_grad()
    def _write_parameters(self) -> None:
        """Copies theta into the parameters."""
        for name, parameter in self._parameters.items():
            parameter.copy_(self._views[name])

    @torch.no_grad()
    def _read_parameters(self, options: GossipOptions, *, at_start: bool = False) -> bool:
        """Copies the parameters into theta; returns False if they were dropped as not finite."""
        if self._replica is not None and options.nonfinite == "raise":
            is_usable = self._replica.accept_parameters(self._parameters.values(), at_start=at_start)
            if not is_usable:
                return False
        for name, parameter in self._parameters.items():
            self._views[name].copy_(parameter)
        return True


def _check_float32(parameters: Mapping[str, torch.Tensor]) -> None:
    """Raises ValueError for a parameter that has another dtype than float32, or no values."""
    for name, parameter in parameters.items():
        if parameter.dtype != torch.float32 or parameter.is_meta:
            description = f"{parameter.dtype} on {parameter.device}"
            raise ValueError(f"gossip: expected float32 values, got {description} for {name!r}; cast first")


def _is_equal_at_all_ranks(host_theta: torch.Tensor, group: dist.ProcessGroup) -> bool:
    """Returns whether all ranks have the same weights, by comparing hashes. All ranks call it."""
    digest = blake2b(host_theta.numpy().data, digest_size=16).hexdigest()
    differing_digests = gather_settings({"theta": digest}, GroupGather(group, host_theta.device))
    return differing_digests is None


def _select_vectors(node_state: Mapping[str, object]) -> dict[str, torch.Tensor]:
    """Returns the public copies in a node's snapshot, which have one element per model weight."""
    tensors = {key: value for key, value in node_state.items() if isinstance(value, torch.Tensor)}
    return {key: tensor for key, tensor in tensors.items() if not key.startswith("guard.")}
