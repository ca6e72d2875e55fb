"""Network namespaces joined by a bridge, each behind a link of a set rate (veth and tbf); needs root.

The namespaces have no names. Each lives for as long as a process that holds it, which ends when our end of a
pipe closes: however this process ends, SIGKILL included, the kernel takes all of it away.

The token buckets are small, because larger ones would pass small tensors for free.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from types import TracebackType

from benchmarks.testbed.profiles import Profile

DEVICE = "eth0"  # the name of its link inside each namespace
LOWEST_MBPS = 0.01  # a rate of zero would stall TCP until its retransmission timer, minutes later
# A token bucket lets as many bytes through at once after every pause, and after every change of rate: 72 KB,
# which any segment fits in, is half of what 4 MB become as signs, so small messages would come for free. tbf
# cuts segments to packets where it must, and with 2 ms of its rate it keeps to that rate within 1 %, also
# beside four busy loops on two cores.
_BUCKET_S = 0.002
_LEAST_BUCKET_BYTES = 6144  # four packets
# tbf cuts a segment only when it arrives, and one that outgrows a smaller bucket while it waits is never sent
# and blocks all behind it. So TCP makes none that the least bucket could not hold.
_SEGMENTS = "gso_max_segs 4"
_LEAST_QUEUE_BYTES = 262_144
_MOST_NODES = 200
_TOOLS = {"ip": "iproute2", "tc": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}
_HUB_RULES = """table ip hub { chain in { type filter hook input priority 0; policy drop;
    iifname lo accept; ct state established accept; tcp dport %d accept; }; }"""
_NAT_RULES = """table ip nat { chain out { type nat hook postrouting priority 100; oifname eth0 masquerade; }
    chain pass { type filter hook forward priority 0; policy drop;
    ct state established accept; iifname lan ct state new tcp dport %d accept; }; }"""


@dataclass(frozen=True, kw_only=True)
class Counters:
    """What the kernel counted at one interface: bytes with all headers, and packets."""

    sent_bytes: int
    sent_packets: int
    received_bytes: int
    received_packets: int

    def __sub__(self, other: Counters) -> Counters:
        return Counters(**{name: value - vars(other)[name] for name, value in vars(self).items()})


def why_unavailable() -> str | None:
    """Returns why shaped links cannot be had here, or None if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root: run it with sudo"
    for tool, package in _TOOLS.items():
        if shutil.which(tool) is None:
            return f"the tool {tool} is missing; install {package}"
    try:
        with Testbed(1, rate_mbps=10.0):
            return None
    except RuntimeError as error:
        return str(error)


class Testbed:
    """``num_nodes`` namespaces with addresses 10.77.0.1, 10.77.0.2, ..., each behind a link of ``rate_mbps``
    (10^6 bits per second, all headers included) in both directions; every frame takes ``delay_s`` more.

    To be used as a context. RuntimeError where the machine refuses.
    """

    __test__ = False  # not a test, whatever its name says to pytest
    device = DEVICE
    port = 29500

    def __init__(self, num_nodes: int, *, rate_mbps: float, delay_s: float = 0.0) -> None:
        if not 1 <= num_nodes <= _MOST_NODES:
            raise ValueError(f"testbed: expected 1 to {_MOST_NODES} nodes, got {num_nodes}")
        if not 0.0 <= delay_s <= 1.0:
            raise ValueError(f"testbed: expected a delay of 0 to 1 s, got {delay_s}")
        self.num_nodes = num_nodes
        self.rate_mbps = _checked(rate_mbps)
        self.profile = Profile(up_mbps=rate_mbps, down_mbps=rate_mbps, round_trip_s=2 * delay_s)
        self._holders: list[subprocess.Popen[bytes]] = []  # of each node, and of the bridge last
        self._own_rates: set[int] = set()  # the nodes that `set_rate` leaves alone
        self._switch: subprocess.Popen[bytes] | None = None

    @classmethod
    def of(cls, num_nodes: int, profile: Profile) -> Testbed:
        """Returns a testbed with such links. Later changes of the rate keep the ratio of their directions."""
        bed = cls(num_nodes, rate_mbps=profile.up_mbps, delay_s=profile.round_trip_s / 2)
        _checked(profile.down_mbps)
        bed.profile = profile
        return bed

    def move_into(self, node: int) -> None:
        """Moves the calling thread into the namespace of ``node``."""
        with Path(f"/proc/{self._holders[node].pid}/ns/net").open("rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter the namespace of node {node}")

    def address(self, node: int) -> str:
        return f"10.77.0.{node + 1}"

    def command(self, node: int, command: Sequence[str]) -> list[str]:
        """Returns ``command`` so that it runs in the namespace of ``node``."""
        return self._inside(self._holders[node], command)

    def counters(self, node: int) -> Counters:
        shown = _run(self.command(node, ["ip", "-json", "-statistics", "link", "show", "dev", DEVICE]))
        counted = json.loads(shown)[0]["stats64"]
        names = {"sent": "tx", "received": "rx"}
        return Counters(
            **{
                f"{ours}_{what}": counted[theirs][what]
                for ours, theirs in names.items()
                for what in ("bytes", "packets")
            }
        )

    def set_rate(self, rate_mbps: float) -> None:
        """Changes the rate of every link, both directions, while packets are under way."""
        self.rate_mbps = _checked(rate_mbps)
        self._shape("change")

    def set_rate_of(self, node: int, rate_mbps: float) -> None:
        """Changes the rate at which ``node`` sends and receives."""
        *_, bridge = self._holders
        up, down = self._shapes(_checked(rate_mbps))
        _run(self._inside(self._holders[node], ["tc", "qdisc", "change", "dev", DEVICE, *up.split()]))
        _run(self._inside(bridge, ["tc", "qdisc", "change", "dev", f"port{node}", *down.split()]))

    def fix_rate_of(self, node: int, rate_mbps: float) -> None:
        """Gives ``node`` a rate that `set_rate` no longer changes, as for a server."""
        self.set_rate_of(node, rate_mbps)
        self._own_rates.add(node)

    def plug(self, node: int, connected: bool) -> None:
        """Pulls the cable of ``node``, or puts it back."""
        state = "up" if connected else "down"
        _run(self._inside(self._holders[-1], ["ip", "link", "set", f"port{node}", state]))

    def __enter__(self) -> Testbed:
        try:
            for _ in range(self.num_nodes + 1):
                self._holders.append(_hold_namespace())
            # The bridge lives in a namespace too: nothing of this shows up in the machine's own network.
            *_, bridge = self._holders
            _run(self._inside(bridge, ["ip", "link", "add", "bridge", "type", "bridge"]))
            _run(self._inside(bridge, ["ip", "link", "set", "bridge", "up"]))
            for node, holder in enumerate(self._holders[:-1]):
                self._join(node, holder, bridge)
            self._shape("add")
            if self._needs_switch():
                self._switch = self._start_switch(bridge)
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove()

    def _join(self, node: int, holder: subprocess.Popen[bytes], bridge: subprocess.Popen[bytes]) -> None:
        port = f"port{node}"
        peer = ["type", "veth", "peer", "name", DEVICE, "netns", str(holder.pid)]
        _run(self._inside(bridge, ["ip", "link", "add", port, *peer]))
        master = [] if self._needs_switch() else ["master", "bridge"]
        _run(self._inside(bridge, ["ip", "link", "set", port, *master, "addrgenmode", "none", "up"]))
        address, route = (
            f"{self.address(node)}/24",
            ["10.77.0.0/24", "dev", DEVICE, "src", self.address(node)],
        )
        segments = "gso_max_segs 1" if self.profile.loss else _SEGMENTS  # the switch loses whole frames
        for command in (
            ["link", "set", "lo", "up"],
            ["link", "set", DEVICE, *segments.split()],
            ["address", "add", address, "dev", DEVICE, "noprefixroute"],
            # The hardware address is how a switch knows a node. No IPv6, and none of its chatter.
            ["link", "set", DEVICE, "address", f"02:00:00:00:00:{node:02x}", "addrgenmode", "none", "up"],
            ["route", "add", *route, *_congestion_control(self.profile)],
        ):
            _run(self._inside(holder, ["ip", *command]))

    def _needs_switch(self) -> bool:
        return bool(self.profile.round_trip_s or self.profile.jitter_s or self.profile.loss)

    def _shapes(self, up_mbps: float) -> tuple[str, str]:
        """Returns the arguments of tc for sending and for receiving."""
        down_mbps = up_mbps * self.profile.down_mbps / self.profile.up_mbps
        return _shape_of(up_mbps, self.profile.queue_s), _shape_of(down_mbps, self.profile.queue_s)

    def _shape(self, verb: str) -> None:
        """Sets the rate where nodes send and, at the ports of the bridge, where they receive."""
        up, down = self._shapes(self.rate_mbps)
        *holders, bridge = self._holders
        nodes = [node for node in range(self.num_nodes) if node not in self._own_rates]
        for node in nodes:
            _run(self._inside(holders[node], ["tc", "qdisc", verb, "dev", DEVICE, *up.split()]))
        lines = [f"qdisc {verb} dev port{node} {down}" for node in nodes]
        _run(self._inside(bridge, ["tc", "-batch", "-"]), "\n".join(lines) + "\n")

    def _start_switch(self, bridge: subprocess.Popen[bytes]) -> subprocess.Popen[bytes]:
        ports = [f"port{node}" for node in range(self.num_nodes)]
        # Ahead of the ranks, as the kernel's bridge is.
        switch = [
            "nice",
            "-n",
            "-15",
            sys.executable,
            "-m",
            "benchmarks.testbed.switch",
            json.dumps(asdict(self.profile)),
            *ports,
        ]
        return _started(self._inside(bridge, switch), Path(__file__).parents[2])

    def _inside(self, holder: subprocess.Popen[bytes], command: Sequence[str]) -> list[str]:
        return ["nsenter", f"--net=/proc/{holder.pid}/ns/net", *command]

    def _remove(self) -> None:
        holders, self._holders = self._holders, []
        if self._switch is not None:
            holders.append(self._switch)
            self._switch = None
        for holder in holders:
            assert holder.stdin is not None
            holder.stdin.close()
        for holder in holders:
            holder.wait()


class NatTestbed(Testbed):
    """A testbed whose node 0 has one open port, while each other node is behind a NAT router of its own.

    The routers forward nothing but connections to that port. It needs nftables.
    """

    _behind: Sequence[subprocess.Popen[bytes]] = ()  # the namespaces behind the routers

    def __enter__(self) -> NatTestbed:
        super().__enter__()
        try:
            _run(self.at_router(0, ["nft", "-f", "-"]), _HUB_RULES % self.port)
            for node in range(1, self.num_nodes):
                self._behind = [*self._behind, holder := _hold_namespace()]
                outside = f"""ip link add lan type veth peer name {DEVICE} netns {holder.pid}
                    ip address add 192.168.0.1/24 dev lan; ip link set lan up
                    echo 1 > /proc/sys/net/ipv4/ip_forward; nft -f -"""
                _run(self.at_router(node, ["sh", "-ec", outside]), _NAT_RULES % self.port)
                inside = f"""ip link set lo up; ip address add 192.168.0.2/24 dev {DEVICE}
                    ip link set {DEVICE} {_SEGMENTS} up
                    ip route add 10.77.0.0/24 via 192.168.0.1 {" ".join(_congestion_control(self.profile))}"""
                _run(self.command(node, ["sh", "-ec", inside]))
        except BaseException:
            self._remove()
            raise
        return self

    def command(self, node: int, command: Sequence[str]) -> list[str]:
        return self._inside(self._behind[node - 1] if node else self._holders[0], command)

    def at_router(self, node: int, command: Sequence[str]) -> list[str]:
        """Returns ``command`` so that it runs on the router of ``node``."""
        return super().command(node, command)

    def _remove(self) -> None:
        self._holders, self._behind = [*self._holders, *self._behind], ()
        super()._remove()


def _shape_of(rate_mbps: float, queue_s: float) -> str:
    """Returns the arguments of tc for a link of that rate."""
    bits_per_second = rate_mbps * 1e6
    bucket = max(_LEAST_BUCKET_BYTES, int(bits_per_second / 8 * _BUCKET_S))
    least_queue = _LEAST_QUEUE_BYTES * min(1.0, queue_s / Profile.queue_s)  # a short one is asked for
    queue = int(max(bucket, least_queue, bits_per_second / 8 * queue_s))
    return f"root tbf rate {bits_per_second:.0f}bit burst {bucket} limit {queue}"


def _checked(rate_mbps: float) -> float:
    if not LOWEST_MBPS <= rate_mbps < math.inf:
        raise ValueError(f"testbed: expected a rate of at least {LOWEST_MBPS} Mbit/s, got {rate_mbps}")
    return rate_mbps


def _hold_namespace() -> subprocess.Popen[bytes]:
    """Returns a process with a network namespace of its own, that ends when its standard input closes."""
    return _started(["unshare", "--net", "sh", "-c", "echo held; exec cat"])


def _started(command: Sequence[str], folder: Path | None = None) -> subprocess.Popen[bytes]:
    """Returns a process that has printed its first line.

    In a session of its own, so that the Ctrl-C of a terminal leaves the order of things to us.
    """
    process = subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
        cwd=folder,
    )
    assert process.stdout is not None
    if not process.stdout.readline():
        reason = process.communicate()[1].decode().strip()
        raise RuntimeError(f"{command[0]}: {reason}; network namespaces need the capability SYS_ADMIN")
    return process


def _congestion_control(profile: Profile) -> list[str]:
    """Cubic where there is a choice, as on most machines: BBR's model of a link lags behind its changes."""
    available = Path("/proc/sys/net/ipv4/tcp_available_congestion_control").read_text().split()
    if not profile.allows_bbr:
        return ["congctl", "lock", "cubic" if "cubic" in available else "reno"]
    return ["congctl", "cubic"] if "cubic" in available else []


def _run(command: Sequence[str], text: str = "") -> str:
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip() or result.returncode}")
    return result.stdout
