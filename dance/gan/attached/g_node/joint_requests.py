"""Selects and prepares the requests that the G-Node executes together."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from dance.gan.attached.protocol.requests import Aggregate, Begin, Call, Envelope, Request
from dance.gan.common import trees

_R = TypeVar("_R", bound=Request)


def select_joint_requests(
    heads: Mapping[int, Envelope], earliest: Envelope, *, is_first_epoch: bool
) -> dict[int, Request]:
    """Returns the requests at the ``heads`` of the queues that run together with ``earliest``."""
    if is_first_epoch and isinstance(earliest.request, Begin):
        # The sites may have resumed from different epochs, so the positions need not be equal.
        return {site: head.request for site, head in heads.items() if isinstance(head.request, Begin)}
    sites = {site for site, head in heads.items() if head.position == earliest.position}
    if isinstance(earliest.request, Aggregate):
        sites.update(site for site, head in heads.items() if head.is_idle and head.step == earliest.step)
    return {site: head.request for site, head in heads.items() if site in sites}


def detach_inputs(envelope: Envelope) -> Envelope:
    """Returns a request of rank 0 with detached copies of its inputs, as if it had been sent over a link."""
    if not isinstance(envelope.request, Call):
        return envelope
    inputs = trees.map_tensors(lambda tensor: tensor.detach().clone(), envelope.request.inputs)
    return replace(envelope, request=replace(envelope.request, inputs=inputs))


def narrow(requests: Mapping[int, Request], request_type: type[_R]) -> dict[int, _R]:
    """Returns the requests of ``request_type``, by site. It narrows their type for type checkers."""
    return {site: request for site, request in requests.items() if isinstance(request, request_type)}
