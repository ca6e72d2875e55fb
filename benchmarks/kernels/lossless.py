"""Size and speed of `lossless` beside ZipNN, OpenZL and zstd, on the bfloat16 weights of a published model.

    pip install zipnn openzl zstandard
    python -m benchmarks.kernels.lossless [--model NAME] [--rounds 6] [--out FILE.md]

Every library gets one thread and one matrix at a time, and allocates its results. A library that is
not installed is left out. The exit code is 1 if one does not restore every bit.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch

import dance
from benchmarks import markdown
from benchmarks.findings import findings, heading

Words = np.ndarray[Any, np.dtype[np.uint16]]
Coder = tuple[Callable[[Words], Any], Callable[[Any], Words]]


def ours(*, as_bytes: bool) -> Coder:
    """Makes packets, or with ``as_bytes`` their copies with a checksum, which decoding verifies."""

    def encode(words: Words) -> Any:
        packet = dance.encode(torch.from_numpy(words).view(torch.bfloat16), "lossless")
        return packet.to_bytes() if as_bytes else packet

    def decode(data: Any) -> Words:
        packet = dance.Packet.from_bytes(data) if as_bytes else data
        out = dance.decode(packet, out=torch.empty(packet.numel, dtype=torch.bfloat16))
        return out.view(torch.uint16).numpy()

    return encode, decode


def zipnn() -> Coder:
    from zipnn import ZipNN

    coder = ZipNN(input_format="byte", bytearray_dtype="bfloat16", threads=1)
    return (
        lambda words: coder.compress(words.view(np.uint8).data),
        lambda data: np.frombuffer(coder.decompress(data), np.uint16),
    )


def openzl(entropy_coder: str) -> Coder:
    """Stores signs and mantissas as they are, and entropy-codes the exponents."""
    import openzl.ext as zl

    graph, encoder, decoder = zl.Compressor(), zl.CCtx(), zl.DCtx()
    exponents = getattr(zl.graphs, entropy_coder)()
    graph.select_starting_graph(zl.nodes.BFloat16Deconstruct()(graph, zl.graphs.Store(), exponents))

    def encode(words: Words) -> bytes:
        encoder.ref_compressor(graph)  # a context forgets its settings after each call
        encoder.set_parameter(zl.CParam.FormatVersion, zl.MAX_FORMAT_VERSION)
        return encoder.compress([zl.Input(zl.Type.Numeric, words)])

    return encode, lambda data: decoder.decompress(data)[0].content.as_nparray()


def zstd() -> Coder:
    import zstandard

    encoder, decoder = zstandard.ZstdCompressor(level=1), zstandard.ZstdDecompressor()
    return (
        lambda words: encoder.compress(words.data),
        lambda data: np.frombuffer(decoder.decompress(data), np.uint16),
    )


# Name, with a place for the version -> the distribution, and what makes its functions.
LIBRARIES: dict[str, tuple[str, Callable[[], Coder]]] = {
    "ZipNN {}": ("zipnn", zipnn),
    "OpenZL {}, Huffman": ("openzl", partial(openzl, "Huffman")),
    "OpenZL {}, FSE": ("openzl", partial(openzl, "Fse")),
    "zstandard {}, level 1": ("zstandard", zstd),
}


@dataclass
class Result:
    """The bytes that a library has made, and its seconds in each round."""

    num_bytes: int = 0
    exact: bool = True
    encode_s: list[float] = field(default_factory=list)
    decode_s: list[float] = field(default_factory=list)


def installed() -> dict[str, Coder]:
    found = {"dance, packet": ours(as_bytes=False), "dance, bytes with checksum": ours(as_bytes=True)}
    for name, (package, make) in LIBRARIES.items():
        try:
            found[name.format(version(package))] = make()
        except ImportError as error:  # noqa: PERF203
            print(f"{name.replace(' {}', '')} is left out: {error}; pip install {package}", file=sys.stderr)
    return found


def measure(coders: dict[str, Coder], matrices: Sequence[Words], rounds: int) -> dict[str, Result]:
    """Times the libraries in turn on each matrix, so that a change of the machine's speed affects all."""
    results, order = {name: Result() for name in coders}, deque(coders)
    for _ in range(rounds):
        for result in results.values():
            result.num_bytes = 0
            result.encode_s.append(0.0)
            result.decode_s.append(0.0)
        for matrix in matrices:
            order.rotate()  # the first one finds cold caches and untouched memory
            for name in order:
                (encode, decode), result = coders[name], results[name]
                given = matrix.copy()  # ZipNN overwrites its input
                start_s = time.process_time()
                data = encode(given)
                encoded_s = time.process_time()
                restored = decode(data)
                result.decode_s[-1] += time.process_time() - encoded_s
                result.encode_s[-1] += encoded_s - start_s
                result.num_bytes += data.nbytes if isinstance(data, dance.Packet) else len(data)
                result.exact &= np.array_equal(restored, matrix)
    return results


def table(results: dict[str, Result], num_bytes: int) -> str:
    """The first library is the one that the others are compared with."""
    first = next(iter(results.values()))

    def speeds(own_s: list[float], first_s: list[float]) -> tuple[str, str]:
        ratios = [own / other for own, other in zip(own_s, first_s, strict=True)]
        return f"{1e-9 * num_bytes / median(own_s):.2f}", markdown.spread(ratios, ".1f")

    rows = [
        (
            name + " (NOT EXACT)" * (not each.exact),
            f"{each.num_bytes / num_bytes:.4f}",
            *speeds(each.encode_s, first.encode_s),
            *speeds(each.decode_s, first.decode_s),
        )
        for name, each in results.items()
    ]
    columns = ("library", "relative size", "encode GB/s", "relative time", "decode GB/s", "relative time")
    return markdown.table(columns, rows, 1)


def weights(model: str) -> list[Words]:
    """Returns the bfloat16 matrices of a safetensors file, or of a model on the Hugging Face Hub."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    tensors = load_file(model if Path(model).is_file() else hf_hub_download(model, "model.safetensors"))
    chosen = (each for each in tensors.values() if each.dtype is torch.bfloat16 and each.dim() == 2)
    return [each.view(torch.uint16).flatten().numpy() for each in chosen]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.kernels.lossless", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub name or a file")
    parser.add_argument("--rounds", type=int, default=6, help="the median counts")
    parser.add_argument("--out", type=Path, help="a Markdown file for the table")
    given = parser.parse_args(arguments)
    if given.rounds < 1:
        parser.error(f"--rounds: expected at least 1, got {given.rounds}")
    if not (matrices := weights(given.model)):
        parser.error(f"--model: {given.model} has no bfloat16 matrices; choose a model that is stored so")
    torch.set_num_threads(1)  # which dance follows
    with findings("benchmarks.kernels.lossless", None) as found:
        results = measure(installed(), matrices, given.rounds)
    if not found.complete:
        return 130
    num_bytes = sum(each.nbytes for each in matrices)
    task = f"{given.model}: {len(matrices)} matrices, {num_bytes / 1e6:.0f} MB; CPU time of one thread."
    parts = heading(found), task, table(results, num_bytes)
    print(*parts, sep="\n\n")
    if given.out is not None:
        markdown.write_page(given.out, "Lossless compression of weights", *parts)
    return int(not all(each.exact for each in results.values()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
