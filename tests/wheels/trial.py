"""Tries an installed wheel with nothing but NumPy: frozen packets, threads side by side, what was built.

Run by run.sh as ``trial.py ON|OFF [ARCHITECTURES]`` in an environment that holds the wheel.
"""

from __future__ import annotations

import json
import platform
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

start = time.perf_counter()
import dance  # noqa: E402  (and with it NumPy)

seconds = time.perf_counter() - start
import numpy as np  # noqa: E402

GOLDEN = Path(__file__).parents[1] / "golden"
RAW = {"float32": "<f4", "float16": "<f2"}


def refusal(packet: bytes) -> str:
    """Returns why a packet is refused, or nothing where it is accepted."""
    try:
        dance.Packet.from_bytes(packet)
    except dance.FrameError as error:
        return str(error)
    return ""


def try_packets() -> int:
    """Compares packets with those that the oracle wrote, byte for byte, and returns how many there are."""
    entries = [entry for entry in json.loads((GOLDEN / "packets.json").read_text()) if entry["dtype"] in RAW]
    for entry in entries:
        x = np.frombuffer(bytes.fromhex(entry["input"]), RAW[entry["dtype"]])
        made = dance.encode(x, entry["codec"], seed=entry["seed"], nonfinite="zero")
        made.round, made.sender = entry["round"], entry["sender"]
        assert made.to_bytes().hex() == entry["packet"], entry["name"]
        assert dance.decode(made).tobytes().hex() == entry["decoded"], entry["name"]
    for entry in json.loads((GOLDEN / "bad_packets.json").read_text()):
        assert entry["says"] in refusal(bytes.fromhex(entry["packet"])), entry["name"]
    return len(entries)


def try_threads() -> None:
    """Encodes arrays from one thread, then from eight at once, which share the library's own threads."""
    arrays = [np.random.default_rng(seed).standard_normal(300_000, dtype=np.float32) for seed in range(8)]
    codecs = ("int8", "eden:bits=2", "topk:ratio=0.01", "qsgd")

    def packets(x: np.ndarray) -> list[bytes]:
        return [dance.encode(x, codec, seed=7).to_bytes() for codec in codecs for _ in range(4)]

    alone = [packets(x) for x in arrays]
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(packets, arrays)) == alone


def main(cuda: str, architectures: str = "") -> None:
    """Fails where the wheel does not do what it should."""
    info = dance.info()
    assert info["cuda_built"] == (cuda == "ON"), info
    assert info["cuda_least_driver"] == (525 if cuda == "ON" else None), info
    if cuda == "ON" and architectures == "all":
        orin = [87] if platform.machine() == "aarch64" else []
        assert info["cuda_architectures"] == [75, 80, *orin, 89, 90, 100, 120], info
    count = try_packets()
    try_threads()
    free = getattr(sys, "_is_gil_enabled", lambda: True)() is False
    assert free == ("free-threading" in sys.version), "importing dance turned the GIL on"
    assert "torch" not in sys.modules
    python = sys.version.split()[0] + " without the GIL" * free
    print(f"  Python {python}: {count} packets right, import in {seconds:.2f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
