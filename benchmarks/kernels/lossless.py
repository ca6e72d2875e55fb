"""Size and speed of `lossless` beside ZipNN, OpenZL and zstd, on the bfloat16 weights of a published model.

    pip install zipnn openzl zstandard
    python -m benchmarks.kernels.lossless [--model NAME] [--rounds 6] [--out FILE.json]

Every library gets one thread and one matrix at a time, and allocates its results. dance and OpenZL verify one
checksum, of the compressed bytes; ZipNN and zstd have none. A library that is not installed is left out. The
exit code is 1 if one does not restore every bit.

ZipNN 0.5.4 needs TorchScript, which torch 2.16 lacks. With that torch, delete the lines `@torch.jit.script`
from its util_torch.py; the functions below them do not run here.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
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
from benchmarks.peers import recycle_memory

Words = np.ndarray[Any, np.dtype[np.uint16]]
Coder = tuple[Callable[[Words], Any], Callable[[Any], Words]]

BARE_PACKET = "dance, packet"
WITH_CHECKSUM = "dance, bytes with checksum"
_OPENZL_DISABLE = 2  # ZL_TernaryParam_disable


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
        encoder.set_parameter(zl.CParam.ContentChecksum, _OPENZL_DISABLE)  # its second checksum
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
    coders = {WITH_CHECKSUM: ours(as_bytes=True), BARE_PACKET: ours(as_bytes=False)}
    for name, (package, make) in LIBRARIES.items():
        try:
            coders[name.format(version(package))] = make()
        except ImportError as error:
            print(f"{name.replace(' {}', '')} is left out: {error}; pip install {package}", file=sys.stderr)
    return coders


def measure(coders: dict[str, Coder], matrices: Sequence[Words], rounds: int) -> dict[str, Result]:
    """Times the libraries in turn on each matrix, so that a change of the machine's speed affects all."""
    results = {name: Result() for name in coders}
    order = list(coders)
    shuffler = random.Random(0)
    for _ in range(rounds):
        for result in results.values():
            result.num_bytes = 0
            result.encode_s.append(0.0)
            result.decode_s.append(0.0)
        for matrix in matrices:
            shuffler.shuffle(order)  # a library finds the caches and the free memory of its predecessor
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
                del data, restored  # or they would be freed in the time of the next library
    return results


def table(results: dict[str, Result], num_bytes: int) -> str:
    """The first library is the one that the others are compared with."""
    first = next(iter(results.values()))

    def speeds(times_s: list[float], first_s: list[float]) -> tuple[str, str]:
        ratios = [time_s / base_s for time_s, base_s in zip(times_s, first_s, strict=True)]
        return f"{1e-9 * num_bytes / median(times_s):.2f}", markdown.spread(ratios, ".1f")

    rows = [
        (
            name + " (NOT EXACT)" * (not result.exact),
            f"{result.num_bytes / num_bytes:.4f}",
            *speeds(result.encode_s, first.encode_s),
            *speeds(result.decode_s, first.decode_s),
        )
        for name, result in results.items()
    ]
    columns = ("library", "relative size", "encode GB/s", "relative time", "decode GB/s", "relative time")
    return markdown.table(columns, rows, 1)


def weights(model: str) -> list[Words]:
    """Returns the bfloat16 matrices of a safetensors file, or of a model on the Hugging Face Hub."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    tensors = load_file(model if Path(model).is_file() else hf_hub_download(model, "model.safetensors"))
    matrices = (tensor for tensor in tensors.values() if tensor.dtype is torch.bfloat16 and tensor.dim() == 2)
    return [matrix.view(torch.uint16).flatten().numpy() for matrix in matrices]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.kernels.lossless", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Hub name or a file")
    parser.add_argument("--rounds", type=int, default=6, help="the median counts")
    parser.add_argument("--out", type=Path, help="a JSON file for the results; the table goes beside it")
    given = parser.parse_args(arguments)
    if given.rounds < 1:
        parser.error(f"--rounds: expected at least 1, got {given.rounds}")
    if not (matrices := weights(given.model)):
        parser.error(f"--model: {given.model} has no bfloat16 matrices; choose a model that is stored so")
    torch.set_num_threads(1)  # which dance follows
    num_bytes = sum(matrix.nbytes for matrix in matrices)
    json_path = None if given.out is None else given.out.with_suffix(".json")
    with findings("benchmarks.kernels.lossless", json_path) as report:
        results = measure(installed(), matrices, given.rounds)
        about = {"model": Path(given.model).name, "input_bytes": num_bytes}
        report.records += [{"library": name, **about, **asdict(result)} for name, result in results.items()]
    if not report.complete:
        return 130
    task = f"{given.model}: {len(matrices)} matrices, {num_bytes / 1e6:.0f} MB; CPU time of one thread."
    parts = heading(report), task, table(results, num_bytes)
    print(*parts, sep="\n\n")
    if given.out is not None:
        markdown.write_page(given.out, "Lossless compression of weights", *parts)
    return int(not all(result.exact for result in results.values()))


if __name__ == "__main__":
    recycle_memory()  # for the whole process; otherwise page faults would decide the times
    sys.exit(main(sys.argv[1:]))
