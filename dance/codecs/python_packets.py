"""Encodes with a codec in Python, which runs on the host and gets the values of an uncompressed packet.

The core thus does all else: it reads arrays of any library, adds residuals, and finds non-finite values.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from dance.base.eager import run_eagerly
from dance.codecs.arrays import CPU, Array, kind_of
from dance.codecs.arrays.kind import FLOAT32
from dance.codecs.base import check_text_form
from dance.codecs.decoding import decode
from dance.codecs.packet import Packet, join_python_payload, nonfinite_error
from dance.codecs.python import Floats, call_encode
from dance.codecs.recoding import cast_on_host, expand, wrap_uncompressed
from dance.errors import NonFiniteError


@run_eagerly
def recode_python(
    packet: Packet,
    encode_uncompressed: Callable[[Array], Packet],
    state: Array = None,
    *,
    is_reference: bool = False,
) -> Packet:
    """Fills ``packet`` with the values of an uncompressed one, and updates a residual or a reference.

    ``encode_uncompressed`` gets a copy of that ``state``, which thus stays unchanged if the codec fails.
    """
    check_text_form(packet.codec)
    new_state = None if state is None else kind_of(state, "state").copy(state)
    nonfinite_index = None
    try:
        uncompressed = encode_uncompressed(new_state)
        uncompressed.check_finite()
    except NonFiniteError as error:
        uncompressed, nonfinite_index = error.packet, error.index
    if not packet.numel:
        return packet
    _write_payload(packet, _read_floats(uncompressed))

    if is_reference:
        decode(packet, out=state, add=True)  # exactly what receivers do
    elif state is not None:
        with np.errstate(over="ignore"):
            errors = np.nan_to_num(_read_floats(uncompressed) - _read_floats(expand(packet)))
        decode(wrap_uncompressed(packet, errors.view(np.uint8), FLOAT32), out=new_state, add=True)
        kind_of(state, "state").assign(state, new_state)

    if nonfinite_index is not None:
        if packet._device == CPU:
            raise nonfinite_error(packet, nonfinite_index)
        packet._nonfinite_index = nonfinite_index  # as after a kernel, `check_finite` raises
    return packet


def _read_floats(uncompressed: Packet) -> Floats:
    return cast_on_host(uncompressed._to_host(), uncompressed._dtype, FLOAT32).view(np.float32)


def _write_payload(packet: Packet, values: Floats) -> None:
    data = call_encode(packet.codec, values.reshape(packet.shape or 1))
    payload = np.frombuffer(bytearray(join_python_payload(packet, data)), np.uint8)
    _, max_nbytes, _ = packet.codec.layout(packet.numel, packet._dtype)
    if payload.size > max_nbytes:
        raise ValueError(
            f"{packet.codec}: encode returned {len(data)} bytes for {packet.numel} elements, but a payload "
            f"has at most {max_nbytes}; send smaller types"
        )
    packet._resize_payload(payload.size)
    if packet._device == CPU:
        packet._to_host()[:] = payload
    else:
        packet._kind.assign(packet._payload, packet._kind.from_host(payload, packet._device))
        packet._stream, _ = packet._kind.stream(packet._device)
