"""What this machine allows TCP connections, and the smallest change that allows more."""

from __future__ import annotations

import os
import socket
from pathlib import Path

_SETTINGS = Path("/proc/sys/net/ipv4")
_OPT_OUT = "DANCE_BBR"
_DEFAULT_BUFFER_NBYTES = 4 << 20
_ADVISED_BUFFER_NBYTES = 64 << 20
_EXAMPLE_ROUND_TRIP_S = 0.1


def wants_bbr() -> bool:
    value = os.environ.get(_OPT_OUT) or "1"
    if value not in ("0", "1"):
        raise ValueError(
            f"{_OPT_OUT} is {value!r}; set it to 0 to keep the system's congestion control, or to 1"
        )
    return value == "1"


def remedy_for_loss() -> str:
    """Returns how connections that do not use BBR get it."""
    if not wants_bbr():
        return f"BBR tolerates loss, so unset {_OPT_OUT} at all ranks"
    command = _find_command_for_bbr()
    if command is not None:
        return f"BBR tolerates loss, but this system refuses it. As root on every machine run `{command}`"
    return (
        "BBR tolerates loss, but dance cannot select it on a route with `congctl lock` (see `ip route`), or "
        "for NCCL's sockets. NCCL opens more of them with NCCL_SOCKET_NTHREADS=4 and NCCL_NSOCKS_PERTHREAD=4"
    )


def remedy_for_buffers() -> str:
    """Returns how connections get larger buffers."""
    sizes = f"4096 131072 {_ADVISED_BUFFER_NBYTES}"
    return f"as root on every machine run `sysctl -w net.ipv4.tcp_wmem='{sizes}' net.ipv4.tcp_rmem='{sizes}'`"


def read_send_buffer_nbytes() -> int:
    """Returns the size to which the send buffer of a connection can grow."""
    sizes = _read_setting("tcp_wmem")
    return int(sizes[-1]) if sizes else _DEFAULT_BUFFER_NBYTES


def describe_tcp() -> dict[str, str]:
    """Returns the rows of `dance info` about TCP."""
    algorithm = _read_setting("tcp_congestion_control")
    if not algorithm:
        return {"TCP": "this system shows no settings"}
    command = _find_command_for_bbr()
    if os.environ.get(_OPT_OUT) == "0":
        bbr = f"no: {_OPT_OUT} is 0"
    elif command is None:
        bbr = "yes"
    else:
        bbr = f"no: root allows it with `{command}`"
    nbytes = read_send_buffer_nbytes()
    return {
        "TCP default": algorithm[0],
        "TCP may use BBR": bbr,
        "TCP send buffer": (
            f"{nbytes / 2**20:.3g} MiB: at most {8e-6 * nbytes / _EXAMPLE_ROUND_TRIP_S:,.0f} Mbit/s per "
            f"connection at a round trip of {1e3 * _EXAMPLE_ROUND_TRIP_S:.0f} ms"
        ),
    }


def _find_command_for_bbr() -> str | None:
    """Returns the command with which root lets this process select BBR; None if it can."""
    if _can_select_bbr():
        return None
    if "bbr" not in _read_setting("tcp_available_congestion_control"):
        return "modprobe tcp_bbr"  # the module allows itself to all users
    allowed = " ".join([*_read_setting("tcp_allowed_congestion_control"), "bbr"])
    return f"sysctl -w net.ipv4.tcp_allowed_congestion_control='{allowed}'"


def _can_select_bbr() -> bool:
    try:
        with socket.socket() as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
    except (OSError, AttributeError):  # only Linux has the option
        return False
    return True


def _read_setting(name: str) -> list[str]:
    try:
        return (_SETTINGS / name).read_text().split()
    except OSError:
        return []
