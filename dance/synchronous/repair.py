"""Decides from the statuses of a group's nodes how it continues. It sends nothing, and reads no clock.

A round ends at a node only if all nodes have begun it. So a node that has stayed in the run is at most one
round behind the *leaders*, and takes that round's outcome from one of them. Any other node copies the whole
state, which a donor can give only between two steps.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from dance.lowrank.settings import Setting


@dataclass(frozen=True, kw_only=True)
class Status:
    """What a node tells a new group.

    Attributes:
        step: The step that it is in, or will begin next.
        rounds: The rounds of the run that it has applied.
        is_running: Whether it has trained with the others, and no check has found that its weights differ.
        is_between_steps: Whether it can give its state to another node.
        has_outcome: Whether it has that of its last round.
        pending: The name of the round that it is in; "" if there is none.
        is_routine: Whether that round is the step's first with the gradients of its group.
        first_step: The step at which it has last joined.
        digest: Of its state, until it has trained with the others.
        epoch: That of the script's own checkpoint, which may lack the step.
        is_ready: Whether its script has had the chance to load a checkpoint.
        rates: By group of parameters, whether it is in a round of that group, and the `Setting` of "lowrank".
        is_feeder: Whether it has served and admitted new nodes so far.
        fed_nodes: Those that have copied its state in the background, and lack only its latest steps.
    """

    step: int
    rounds: int
    is_running: bool
    is_between_steps: bool = False
    has_outcome: bool = False
    pending: str = ""
    is_routine: bool = True
    first_step: int = 0
    digest: str = ""
    epoch: int = 0
    is_ready: bool = True
    rates: Mapping[str, tuple[bool, float, float]] = field(default_factory=dict)
    is_feeder: bool = False
    fed_nodes: Collection[int] = ()


@dataclass(frozen=True, kw_only=True)
class Repair:
    """What the nodes of a group do before their next round.

    Attributes:
        feeder: The node that serves and admits new ones. It changes only if it is lost, which ends its feeds.
        open_rounds: If a leader is within a step, its rounds. No node may then pause before the next round.
        outcome_donors: By node that is one round behind, the one that has the outcome.
        state_donors: By node that lacks the state, the one that sends it.
        deferred: The nodes that lack it while nobody can send it. They join after the present step.
        dissenters: The nodes that are in another round than most; their scripts step differently.
        rates: Those at which the groups of parameters continue.
    """

    feeder: int
    open_rounds: int = -1
    outcome_donors: Mapping[int, int] = field(default_factory=dict)
    state_donors: Mapping[int, int] = field(default_factory=dict)
    deferred: Collection[int] = ()
    dissenters: Collection[int] = ()
    rates: Mapping[str, Setting] = field(default_factory=dict)


NEWCOMER = Status(step=0, rounds=0, is_running=False)
"""All that matters about a new process, as long as another node has the running state."""


def plan_start(statuses: Mapping[int, Status]) -> Repair:
    """Gives all nodes the state of the first one that has the latest step.

    A dropped node may have saved the step that it ended alone. It then has fewer rounds than the others.
    """
    progress = {node: (status.epoch, status.step, status.rounds) for node, status in statuses.items()}
    source = max(sorted(progress), key=progress.__getitem__)
    receivers = [node for node, status in statuses.items() if status.digest != statuses[source].digest]
    return Repair(feeder=source, state_donors=dict.fromkeys(receivers, source))


def plan_repair(statuses: Mapping[int, Status], current_nodes: Collection[int]) -> Repair:
    """Continues a run. The ``current_nodes`` have never been left out of it since they last joined."""
    running = _find_running_nodes(statuses, current_nodes)
    rounds = max(statuses[node].rounds for node in running)
    leaders = {node: statuses[node] for node in running if statuses[node].rounds == rounds}

    outcome_donors = {}
    witness = next((node for node, status in leaders.items() if status.has_outcome), None)
    if witness is not None:
        outcome_donors = {node: witness for node in running if statuses[node].rounds == rounds - 1}

    state_donors = {}
    deferred = []
    for node in sorted(statuses.keys() - leaders.keys() - outcome_donors.keys()):
        feeders = [feeder for feeder in running if node in statuses[feeder].fed_nodes]
        donors = [
            donor for donor in feeders or leaders if donor in leaders and leaders[donor].is_between_steps
        ]
        if donors:
            state_donors[node] = donors[0]
        else:
            deferred.append(node)

    rates = {}
    for name in next(iter(leaders.values())).rates:
        _, bits, wait = max(tuple(status.rates[name]) for status in leaders.values())
        rates[name] = Setting(bits, wait)
    return Repair(
        feeder=next((node for node in running if statuses[node].is_feeder), min(leaders)),
        open_rounds=-1 if all(status.is_between_steps for status in leaders.values()) else rounds,
        outcome_donors=outcome_donors,
        state_donors=state_donors,
        deferred=deferred,
        dissenters=_find_dissenters(leaders),
        rates=rates,
    )


def _find_running_nodes(statuses: Mapping[int, Status], current_nodes: Collection[int]) -> list[int]:
    """Returns the nodes that have the run's state; if none has stayed, one with the latest step."""
    nodes = [node for node in sorted(current_nodes) if statuses[node].is_running]
    return nodes or [max(statuses, key=lambda node: (statuses[node].step, statuses[node].is_running, -node))]


def _find_dissenters(leaders: Mapping[int, Status]) -> list[int]:
    """Returns the nodes outside the strongest camp; all nodes if there is none.

    Of two camps of one size, the one with an extra round gives way, or else the one that has skipped a step,
    or else the younger one.
    """
    camps: dict[str, list[int]] = {}
    for node, status in leaders.items():
        camps.setdefault(status.pending, []).append(node)
    if len(camps) == 1 or "" in camps:
        return []

    def measure_strength(camp: list[int]) -> tuple[int, ...]:
        status = leaders[camp[0]]
        return len(camp), status.is_routine, -status.step, -min(leaders[node].first_step for node in camp)

    *_, second, first = sorted(camps.values(), key=measure_strength)
    if measure_strength(first) == measure_strength(second):
        return list(leaders)
    return [node for node in leaders if node not in first]


def describe_dissent(statuses: Mapping[int, Status]) -> str:
    nodes_by_round: dict[str, list[int]] = {}
    for node, status in statuses.items():
        if status.pending:
            nodes_by_round.setdefault(status.pending, []).append(node)
    places = "; ".join(f"ranks {nodes} are at {name}" for name, nodes in nodes_by_round.items())
    return (
        f"the ranks step differently: {places}. All must take the same optimizer steps at the same learning "
        "rates, read the same gradients, and leave the loop together. So decide by the run's step, not by a "
        "local loss or counter, and register schedulers for returning ranks"
    )


def parse_status(report: Mapping[str, object]) -> Status:
    fields = {name: report[name] for name in Status.__dataclass_fields__}
    return Status(**fields)  # type: ignore[arg-type]
