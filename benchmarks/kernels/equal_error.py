"""The bits and the speed of `rice` at the error of each other codec, ours and the peers', on real tensors.

    pip install pypiquant==4.1.0 bitsandbytes==0.50.2 torchao==0.18.0 hivemind==1.1.12 'numpy==2.2.*'
    python -m benchmarks.kernels.equal_error    2 minutes, after `benchmarks.kernels.tensors`

It races the libraries that are installed. Writes benchmarks/results/equal_error.json, and its tables
beside it.
"""

from __future__ import annotations

import math
import sys
import time
import timeit
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

import dance
from benchmarks import peers
from benchmarks.findings import RESULTS, Findings, findings, heading, say
from benchmarks.kernels.tensors import make_files
from benchmarks.markdown import table, write_page
from dance.bench import Bed, CpuMachine
from dance.codecs.rice import ERROR_RANGE

MODULE = "benchmarks.kernels.equal_error"
_OURS = ("int8", "fp8", "mxfp8", "int4", "mxfp4", "eden:bits=4")
_LIBRARIES = ("torch embedding_bag", "bitsandbytes", "hivemind", "torchao", "piquant")  # their peers' names
_SEARCH_STEPS = 9

# For a piece: the call that encodes it, the bytes to send, and the decoded values.
Coded = tuple[Callable[[], object], float, NDArray[np.float32]]
Coder = Callable[[Bed], Coded]


@dataclass(frozen=True, kw_only=True)
class Result:
    """Of all pieces of a tensor. ``gb_s`` are the bytes that are encoded in a CPU second."""

    bits: float
    error: float
    gb_s: float


def code_in_dance(codec: dance.Codec, bed: Bed) -> Coded:
    packet = dance.encode(bed.x, codec)
    return partial(dance.encode, bed.x, codec, out=packet), packet.nbytes, dance.decode(packet)


def code_in_peer(codec: str, name: str, bed: Bed) -> Coded:
    for ready in peers.prepared(codec, "encode", bed, only=name):
        if ready.nbytes and ready.decoded and (decoded := ready.decoded()) is not None:
            return ready.work.call, ready.nbytes, decoded
    raise RuntimeError(f"{name} failed: {peers.FAILURES}")


def list_coders() -> Iterator[tuple[str, str, Coder]]:
    """Yields the library, name and coder of each installed codec of 4 or 8 bits."""
    for codec in _OURS:
        yield "dance", codec, partial(code_in_dance, dance.codec(codec))
    for peer in peers.PEERS:
        is_raced = peer.operation == "encode" and peer.codec in _OURS and peer.name.startswith(_LIBRARIES)
        if is_raced and peers.installed(peer.package):
            library, _, name = peer.name.partition(" ")
            name = peer.codec if name == "to_mx" else name
            yield library, name, partial(code_in_peer, peer.codec, peer.name)


def measure(coder: Coder, beds: Sequence[Bed]) -> Result:
    nbytes = squared_error = seconds = 0.0
    for bed in beds:
        encode, packet_nbytes, decoded = coder(bed)
        nbytes += packet_nbytes
        squared_error += np.square(decoded - bed.x).sum(dtype=np.float64)
        seconds += min(timeit.repeat(encode, timer=time.process_time, number=1, repeat=2))
    numel = sum(bed.numel for bed in beds)
    squared_norm = sum(np.square(bed.x).sum(dtype=np.float64) for bed in beds)
    error = math.sqrt(squared_error / squared_norm)
    return Result(bits=8 * nbytes / numel, error=error, gb_s=4e-9 * numel / seconds)


def match_rice(error: float, x: NDArray[np.float32]) -> dance.Codec:
    """Returns the coarsest `rice` whose error on ``x`` is at most ``error``, by bisection."""
    fine, coarse = (
        error,
        min(4 * error, ERROR_RANGE[1]),
    )  # the option is a bound, which sparse data stay below
    most_norm = error * np.linalg.norm(x)
    for _ in range(_SEARCH_STEPS):
        middle = math.sqrt(fine * coarse)
        if np.linalg.norm(dance.decode(dance.encode(x, f"rice:error={middle}")) - x) <= most_norm:
            fine = middle
        else:
            coarse = middle
    return dance.codec(f"rice:error={fine}")


def race(pieces: NDArray[np.float32]) -> Iterator[dict[str, Any]]:
    """Yields a record for each codec, with the result of `rice` at its error."""
    beds = [Bed(CpuMachine(1), len(piece), data=piece) for piece in pieces]
    for library, name, coder in list_coders():
        theirs = measure(coder, beds)
        rice = measure(partial(code_in_dance, match_rice(theirs.error, pieces)), beds)
        yield {"library": library, "codec": name, **asdict(theirs), "rice": asdict(rice)}


def format_tables(found: Findings) -> str:
    int8_rows = []
    best_rows = []
    for tensor in found.values("tensor"):
        int8_rows.append([tensor])
        for codec in ("int8", "fp8"):
            (ours,) = found.of(tensor=tensor, library="dance", codec=codec)
            int8_rows[-1] += [f"{ours['error']:.3f}", f"{ours['rice']['bits']:.1f}"]
        for library in found.values("library"):
            records = found.of(tensor=tensor, library=library)
            best = min(records, key=lambda record: record["bits"] / record["rice"]["bits"])
            figures = [f"{each[key]:.2f}" for key in ("bits", "gb_s") for each in (best, best["rice"])]
            best_rows.append([tensor, f"{library} {best['codec']}", f"{best['error']:.3f}", *figures])
    int8_columns = ["tensor", "`int8`: error", "`rice`: bits for it", "`fp8`: error", "`rice`: bits for it"]
    best_columns = ["tensor", "codec", "error", "bits", "`rice`: bits", "GB/s", "`rice`: GB/s"]
    parts = [
        heading(found),
        "Each tensor is sampled as up to 16 pieces of 131,072 values, which are encoded singly. Errors are "
        "‖decoded - x‖ / ‖x‖. Speeds are those of encoding, on one thread and from a warm cache.",
        "## Beside our codecs of 8.13 bits",
        table(int8_columns, int8_rows, left=1),
        "## Beside the best codec of each library",
        "Of a library's codecs of 4 or 8 bits, the best has the least ratio of its bits to those of `rice`.",
        table(best_columns, best_rows, left=2),
    ]
    return "\n\n".join(parts)


def main() -> int:
    files = make_files()
    dance.set_num_threads(1)
    peers.set_num_threads(1)
    path = RESULTS / "equal_error.json"
    with findings(MODULE, path) as found:
        for tensor, file in files.items():
            say(tensor)
            found.records += [{"tensor": tensor, **record} for record in race(np.load(file))]
    write_page(path, "rice at the error of other codecs", format_tables(found))
    return 0 if found.complete else 1


if __name__ == "__main__":
    sys.exit(main())
