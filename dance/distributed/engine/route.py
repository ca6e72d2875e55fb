"""`Route`: which transport carries a call, and on which device this rank encodes it."""

from __future__ import annotations

from collections.abc import Sequence

import torch.distributed as dist

from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.staging import working_device
from dance.distributed.devices.streams import Stopwatch
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.group import GroupState
from dance.distributed.engine.request import Bundle, CallId, Request
from dance.distributed.transports.direct import Direct
from dance.distributed.transports.gloo.transport import Gloo
from dance.distributed.transports.hierarchy import Hierarchy
from dance.distributed.transports.transport import Transport


class Route:
    """Chooses among the transports, so that the executor needs to know only their interface.

    Args:
        request: The call.
        state: The state of its process group.
        hierarchy: The sites of that group, if the call runs in two levels: within sites and between them.
        bundles: The inputs with their codecs.
        is_direct: Whether torch's own collective executes the call, uncompressed.

    Attributes:
        device: Where this rank encodes the buffers.
        over_gloo: Whether the call is sent as packets through gloo.
    """

    def __init__(
        self,
        request: Request,
        state: GroupState,
        hierarchy: Hierarchy | None,
        bundles: Sequence[Bundle],
        *,
        is_direct: bool,
    ) -> None:
        self._request = request
        self._state = state
        self._hierarchy = hierarchy
        tensor_device = request.first_tensor.device
        if is_direct:
            self.device = working_device(tensor_device)  # the CPU for accelerators other than CUDA
            self.over_gloo = False
            return
        backend = state.choose_backend(tensor_device, [bundle.codec for bundle in bundles])
        self.device = backend.common_device
        self.over_gloo = backend.is_gloo
        if self.over_gloo:
            local_device = coding_device(tensor_device)  # its GPU, or else the CPU with a warning
            # With two levels gloo needs the floats on the host anyway, for the exact sum within a site.
            if hierarchy is None:
                self.device = local_device

    def make_transport(
        self, group: dist.ProcessGroup, call: CallId | None, stats: CallStats, *, has_policy: bool
    ) -> Transport:
        """Returns the transport of ``call``, or with None that of an uncompressed call.

        Most programs need neither NCCL nor two levels, so these are imported on first use. That happens
        before the stopwatch of the call starts.
        """
        if self._hierarchy is None:
            return self._make_flat_transport(group, call, stats, has_policy)
        from dance.distributed.transports.two_level import TwoLevel

        return TwoLevel(self._hierarchy, self._make_flat_transport(group, call, stats, has_policy))

    def _make_flat_transport(
        self, group: dist.ProcessGroup, call: CallId | None, stats: CallStats, has_policy: bool
    ) -> Transport:
        if call is None:
            return Direct(group, stats, self.device)
        if self.over_gloo:
            # A policy chooses codecs by the transfer time. Training methods learn from it too; they are
            # recognized by `window_nbytes`, with which they limit the bytes that are sent at once.
            must_measure = has_policy or bool(self._request.window_nbytes)
            return Gloo(self._state.wire, call, stats, must_measure=must_measure)
        from dance.distributed.transports.nccl import Nccl

        return Nccl(group, call, stats, self._request.first_tensor.device, Stopwatch(self.device))
