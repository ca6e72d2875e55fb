"""The meters of the links to this rank: one for each process group and sender.

`dance.distributed.links` shows them, and the methods that adapt to a link read them. A *carrier* of a group
is another group in which dance sends on its behalf.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Sequence
from weakref import WeakKeyDictionary

import torch.distributed as dist

from dance.bandwidth import LinkMeter
from dance.bandwidth.reading import Reading, read_slowest
from dance.distributed.engine.group import take_deliveries
from dance.distributed.groups.connections import estimate_path
from dance.distributed.groups.torch_internals import is_registered
from dance.distributed.transports.hierarchy import hierarchies

_METERS: WeakKeyDictionary[dist.ProcessGroup, dict[int, LinkMeter]] = WeakKeyDictionary()
# Those of gossip and GANs, which outlast their groups.
_EXCHANGE_METERS: WeakKeyDictionary[dist.ProcessGroup, dict[int, LinkMeter]] = WeakKeyDictionary()
# For each carrier of a group, the ranks that its members have in that group.
_CARRIERS: WeakKeyDictionary[dist.ProcessGroup, WeakKeyDictionary[dist.ProcessGroup, Sequence[int]]] = (
    WeakKeyDictionary()
)


def observe_delivery(group: dist.ProcessGroup, sender: int, num_bytes: int, seconds: float) -> LinkMeter:
    """Adds a delivery from the group rank ``sender`` that no collective has timed, and returns its meter."""
    _update_meters(group)  # earlier deliveries come first
    _observe(group, sender, num_bytes, seconds)
    return _METERS[group][sender]


def show_meter(group: dist.ProcessGroup, sender: int, meter: LinkMeter) -> None:
    """Shows the ``meter`` of an exchange for the link from ``sender``, until a collective uses that link."""
    _update_meters(group)  # takes the deliveries of earlier collectives
    _EXCHANGE_METERS.setdefault(group, {})[sender] = meter


def add_carrier(group: dist.ProcessGroup, carrier: dist.ProcessGroup, ranks: Sequence[int]) -> None:
    """Shows the links of ``carrier`` as those of ``group``, in which its members have ``ranks``."""
    _CARRIERS.setdefault(group, WeakKeyDictionary())[carrier] = ranks


def read_meters(group: dist.ProcessGroup) -> dict[int, LinkMeter]:
    """Returns the meters of ``group`` and of its carriers, by the sender's rank in ``group``."""
    carriers = dict(_CARRIERS.get(group, {}))
    for lane in _list_lanes(group):
        carriers[lane] = [dist.get_group_rank(group, rank) for rank in dist.get_process_group_ranks(lane)]
    meters = _read_own_meters(group)
    for carrier, ranks in carriers.items():
        if is_registered(carrier):
            for sender, meter in read_meters(carrier).items():
                meters[ranks[sender]] = meter
    return dict(sorted(meters.items()))


def _read_own_meters(group: dist.ProcessGroup) -> dict[int, LinkMeter]:
    """Returns the meters of ``group`` alone, together with the kernel's measurements."""
    meters = _update_meters(group)
    for sender, meter in dict(_EXCHANGE_METERS.get(group, {})).items():
        meters[sender] = copy.copy(meter)  # an exchange reports plain estimates to its peers
    path = estimate_path(group)
    for meter in meters.values():
        meter.path = path
    return meters


def _list_lanes(group: dist.ProcessGroup) -> list[dist.ProcessGroup]:
    """Returns the subgroups in which hierarchical calls cross between sites."""
    return [lane for levels in hierarchies(group) for lane in levels.lanes.values()]


def _update_meters(group: dist.ProcessGroup) -> dict[int, LinkMeter]:
    """Returns the meters of collectives, which get their deliveries only now, so that calls stay fast."""
    for sender, num_bytes, seconds in take_deliveries(group):
        _observe(group, sender, num_bytes, seconds)
    return dict(_METERS.get(group, {}))


def _observe(group: dist.ProcessGroup, sender: int, num_bytes: int, seconds: float) -> None:
    meters = _METERS.setdefault(group, {})
    if sender not in meters:
        meters[sender] = LinkMeter()
    meters[sender].observe(num_bytes, seconds)
    _EXCHANGE_METERS.get(group, {}).pop(sender, None)


class GroupLink:
    """The link over which the collectives of a group reach this rank; between sites, if it has any.

    It does not keep the group alive.
    """

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        group = group or dist.group.WORLD
        self._group = None if group is None else weakref.ref(group)

    def read(self) -> Reading | None:
        """Returns None before the first delivery."""
        group = self._find_sending_group()
        if group is None:
            return None
        return read_slowest(_read_own_meters(group).values(), num_senders=group.size() - 1)

    def observe_call(self, num_bytes: int, seconds: float) -> None:
        """Adds a call whose deliveries dance cannot see, because torch or NCCL has moved its bytes.

        All senders get an equal share. The time includes any wait for late ranks.
        """
        group = self._find_sending_group()
        if group is None:
            return
        path = estimate_path(group)
        transfer_s = max(0.0, seconds if path is None else seconds - path.round_trip_s)
        senders = [rank for rank in range(group.size()) if rank != group.rank()]
        for sender in senders:
            observe_delivery(group, sender, num_bytes // len(senders), transfer_s)

    def _find_sending_group(self) -> dist.ProcessGroup | None:
        group = None if self._group is None else self._group()
        if group is None or not is_registered(group):
            return None
        return next(iter(_list_lanes(group)), group)
