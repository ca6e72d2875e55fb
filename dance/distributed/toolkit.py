"""What the training methods of this project build on, beside the public collectives. It is not public.

A method describes a call as a `Request` and passes it to `submit`. One that makes its own buffers starts an
`Execution` with them. Other packages import the centre from here only, so that its files can change freely.
"""

from dance.distributed.buffers import EXACT, EncodeBuffer, placeholder
from dance.distributed.connections import link_stats, path_of, watch_connections
from dance.distributed.direct import torch_all_gather, torch_reduce_scatter
from dance.distributed.execution import Execution, submit
from dance.distributed.gloo.transport import Gloo
from dance.distributed.gloo.wire import RECEIVE_FRAMING_NBYTES, SEND_FRAMING_NBYTES
from dance.distributed.group import GroupState, group_and_state
from dance.distributed.pieces import Pieces, blocks, shaped
from dance.distributed.request import MIN_BYTES, Bundle, CallId, CodecLike, Request, one_bundle
from dance.distributed.residuals import Residual, Spikes, add_keeping_rounding_error, is_used_up
from dance.distributed.settings_check import (
    Gather,
    GroupGather,
    by_value,
    check_same,
    codec_in_words,
    common_seed,
    gather_nbytes,
    gather_over,
    gather_settings,
    has_gloo,
    has_nccl,
)
from dance.distributed.sockets import NETWORK
from dance.distributed.staging import in_turn, is_staged, lent_to_threads, working_device
from dance.distributed.streams import Download, keep_pace, record_event, upload
from dance.distributed.transport import Transport
from dance.distributed.work import NonFiniteCalls, Totals, capture_exception

__all__ = [
    "EXACT",
    "MIN_BYTES",
    "NETWORK",
    "RECEIVE_FRAMING_NBYTES",
    "SEND_FRAMING_NBYTES",
    "Bundle",
    "CallId",
    "CodecLike",
    "Download",
    "EncodeBuffer",
    "Execution",
    "Gather",
    "Gloo",
    "GroupGather",
    "GroupState",
    "NonFiniteCalls",
    "Pieces",
    "Request",
    "Residual",
    "Spikes",
    "Totals",
    "Transport",
    "add_keeping_rounding_error",
    "blocks",
    "by_value",
    "capture_exception",
    "check_same",
    "codec_in_words",
    "common_seed",
    "gather_nbytes",
    "gather_over",
    "gather_settings",
    "group_and_state",
    "has_gloo",
    "has_nccl",
    "in_turn",
    "is_staged",
    "is_used_up",
    "keep_pace",
    "lent_to_threads",
    "link_stats",
    "one_bundle",
    "path_of",
    "placeholder",
    "record_event",
    "shaped",
    "submit",
    "torch_all_gather",
    "torch_reduce_scatter",
    "upload",
    "watch_connections",
    "working_device",
]
