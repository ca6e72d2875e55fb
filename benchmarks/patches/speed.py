"""Size and speed of lossless patches beside their peers, on checkpoints of two models fine-tuned here.

    python -m benchmarks.patches.speed    # the first run downloads and fine-tunes: about two minutes
    DANCE_CPU=avx2 python -m benchmarks.patches.speed --cases smol-1

One thread; GB/s of the model, the best of runs that take turns. Times of dance include Python, the digests of
base and result, checksums, and the conversion to and from bytes; zstd writes its checksum. A bare pass reads
both arrays (for `diff`) or rewrites one in place (for `apply`), in NumPy. The entropy is that of an element's
step, given its tensor and its old exponent. Needs transformers and zstandard; ZipNN is measured if installed.
"""

from __future__ import annotations

import math
import sysconfig
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
import tyro
import zstandard
from safetensors.torch import load_file, save_file

import dance
from benchmarks.markdown import table
from dance import patches

State = dict[str, torch.Tensor]
SMOL, GPT2 = "HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2"
# One run for each model: (learning rate, steps), with a checkpoint after each phase.
PHASES = {SMOL: [(1e-5, 10), (1e-5, 9), (1e-5, 1), (2e-6, 1)], GPT2: [(3e-6, 14), (3e-6, 1), (1e-4, 10)]}
# The model, and the phases after which the old and the new checkpoint were saved.
CASES = {
    "smol-slow": (SMOL, 2, 3),
    "gpt2-1": (GPT2, 0, 1),
    "smol-1": (SMOL, 1, 2),
    "smol-10": (SMOL, 0, 2),
    "gpt2-10": (GPT2, 1, 2),
}


@dataclass
class Options:
    cases: tuple[str, ...] = (*CASES, "lossless")
    """What to measure."""
    repeats: int = 5
    """Runs of each call; slow ones stop after a second."""
    entropy: bool = True
    """Compute the entropy, which takes longer than the rest."""
    cache: Path = Path("~/.cache/dance/patches")
    """The folder of the checkpoints (1.6 GB)."""


def fine_tune(name: str, paths: list[Path]) -> None:
    """Trains on Python's sources with AdamW and float32 master weights, and saves bfloat16 weights."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(0)
    model: Any = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
    with torch.no_grad():
        for p in model.parameters():
            # Master weights of a longer run lie anywhere between two bfloat16 numbers.
            if torch.equal(p, p.bfloat16().float()):
                p.view(torch.int32).add_(torch.randint_like(p, -32767, 32768, dtype=torch.int32) * (p != 0))
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[:40]
    text = "".join(path.read_text(errors="ignore")[:5000] for path in sources)
    tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False)["input_ids"])
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0, fused=True)
    for (rate, steps), path in zip(PHASES[name], paths, strict=True):
        optimizer.param_groups[0]["lr"] = rate
        for _ in range(steps):
            batch = torch.stack([tokens[at : at + 48] for at in torch.randint(len(tokens) - 48, (2,))])
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
        save_file(
            {key: p.detach().bfloat16() for key, p in model.named_parameters()}, path.with_suffix(".part")
        )
        path.with_suffix(".part").rename(path)


def checkpoint(name: str, phase: int, cache: Path) -> State:
    paths = [cache / f"{name.partition('/')[2]}_{k}.safetensors" for k in range(len(PHASES[name]))]
    if not paths[phase].exists():
        cache.mkdir(parents=True, exist_ok=True)
        fine_tune(name, paths)
    return {key: tensor.clone() for key, tensor in load_file(paths[phase]).items()}  # not the file's pages


def bits_of(state: State) -> list[Any]:
    return [tensor.view(torch.int16).numpy().reshape(-1).view(np.uint16) for tensor in state.values()]


def entropy_nbytes(olds: list[Any], news: list[Any]) -> float:
    """Steps count in the order of the values; one beyond 31 costs a symbol for its length, and its digits."""
    bits = 0.0
    for old, new in zip(olds, news, strict=True):
        at = np.flatnonzero(old != new)
        before, after = (
            (x ^ (x >> 15 & 0x7FFF)).astype(np.int32) for x in (old[at].view("i2"), new[at].view("i2"))
        )
        steps = after - before
        digits = np.frexp(steps)[1] - 1
        symbols = np.where(digits > 4, np.sign(steps) * (27 + digits), steps) + 64
        counts = np.bincount((old[at] >> 7 & 255).astype(np.int32) * 128 + symbols, minlength=1 << 15)
        counts = counts.reshape(256, 128)
        totals = np.bincount(old, minlength=1 << 16).reshape(2, 256, 128).sum((0, 2))
        counts[:, 64] = totals - counts.sum(1)
        bits += digits[digits > 4].sum()
        bits -= (counts * np.log2(np.maximum(counts, 1) / np.maximum(totals, 1)[:, None])).sum()
    return bits / 8


def rates(calls: Mapping[str, Callable[[], Any]], nbytes: int, repeats: int) -> dict[str, float]:
    """Returns GB/s; a name that begins with _ only prepares the next call."""
    best, spent = dict.fromkeys(calls, math.inf), dict.fromkeys(calls, 0.0)
    for _ in range(repeats):
        for name, call in calls.items():
            if spent[name] < 1.0 or name.startswith("_"):
                start = time.perf_counter()
                call()
                seconds = time.perf_counter() - start
                best[name], spent[name] = min(best[name], seconds), spent[name] + seconds
    return {name: nbytes / seconds / 1e9 for name, seconds in best.items()}


def patch_row(case: str, options: Options) -> list[str]:
    name, first, last = CASES[case]
    old, new = (checkpoint(name, phase, options.cache.expanduser()) for phase in (first, last))
    target = {key: tensor.clone() for key, tensor in old.items()}
    olds, news, targets = bits_of(old), bits_of(new), bits_of(target)
    pairs = list(zip(olds, news, strict=True))
    packer, unpacker = zstandard.ZstdCompressor(1, write_checksum=True), zstandard.ZstdDecompressor()
    room = np.empty(max(each.size for each in olds), np.uint16)
    frames: list[bytes] = []

    def xor_zstd() -> None:
        frames[:] = [packer.compress(np.bitwise_xor(a, b, out=room[: a.size]).data) for a, b in pairs]

    def undo_xor_zstd() -> None:
        for each, frame in zip(targets, frames, strict=True):
            each ^= np.frombuffer(unpacker.decompress(frame), np.uint16)

    def restore() -> None:
        for each, a in zip(targets, olds, strict=True):
            each[:] = a

    patch = patches.diff(old, new)
    data = patch.to_bytes()
    calls = {
        "read": lambda: [np.dot(a.view(np.float32), b.view(np.float32)) for a, b in pairs],
        "diff": lambda: patches.diff(old, new).to_bytes(),
        "zstd": xor_zstd,
        "unzstd": undo_xor_zstd,
        "rewrite": lambda: [np.invert(each, out=each) for each in targets],
        "_restore": restore,
        "apply": lambda: patches.apply(target, data),
    }
    with np.errstate(all="ignore"):
        speed = rates(calls, sum(each.nbytes for each in olds), options.repeats)
    restore()
    patches.apply(target, data)
    assert all(np.array_equal(a, b) for a, b in zip(targets, news, strict=True))
    changed = sum(entry.changed for entry in patch.entries.values()) / sum(each.size for each in olds)
    steps = sum(count for _, count in PHASES[name][first + 1 : last + 1])
    return [
        f"{name.partition('/')[2].removesuffix('-Instruct')}, {PHASES[name][last][0]:g}, {steps}",
        f"{changed:.2%}",
        f"{len(data) / 1e6:.3f}",
        f"{sum(map(len, frames)) / len(data):.2f}",
        f"{len(data) / entropy_nbytes(olds, news):.3f}" if options.entropy else "",
        *(
            f"{speed[ours]:.2f}; {speed[ours] / speed[bare]:.2f}; {speed[ours] / speed[peer]:.1f}"
            for ours, bare, peer in (("diff", "read", "zstd"), ("apply", "rewrite", "unzstd"))
        ),
    ]


def lossless_rows(name: str, options: Options) -> list[list[str]]:
    """Each tensor is coded by itself, into new memory. Only dance computes and checks checksums."""
    weights = list(checkpoint(name, 0, options.cache.expanduser()).values())
    nbytes = sum(each.nbytes for each in weights)
    packed = {"dance": [dance.encode(each, "lossless").to_bytes() for each in weights]}

    def decoded(data: bytes) -> Any:
        packet = dance.Packet.from_bytes(data)
        return dance.decode(
            packet, out=torch.from_numpy(np.empty(packet.numel, np.int16)).view(torch.bfloat16)
        )

    def each_of(call: Callable[[Any], Any], inputs: list[Any]) -> Callable[[], Any]:
        return lambda: deque(map(call, inputs), maxlen=0)

    calls = {
        "dance in": each_of(lambda x: dance.encode(x, "lossless").header(), weights),
        "dance out": each_of(decoded, packed["dance"]),
    }
    if find_spec("zipnn") is not None:
        from zipnn import ZipNN

        peer, copies = ZipNN(input_format="byte", bytearray_dtype="bfloat16", threads=1), list[bytes]()

        def copy() -> None:  # ZipNN reorders the bits of its input in place
            copies[:] = [each.view(torch.uint8).numpy().tobytes() for each in weights]

        copy()
        packed["ZipNN"] = [bytes(peer.compress(each)) for each in copies]
        calls |= {"_copy": copy, "ZipNN in": each_of(peer.compress, copies)}
        calls["ZipNN out"] = each_of(peer.decompress, packed["ZipNN"])
    speed = rates(calls, nbytes, options.repeats)
    return [
        [
            f"{name.partition('/')[2]}, {coder}",
            f"{sum(map(len, parts)) / nbytes:.1%}",
            *(f"{speed[f'{coder} {way}']:.2f}" for way in ("in", "out")),
        ]
        for coder, parts in packed.items()
    ]


def main(options: Options) -> None:
    torch.set_num_threads(1)
    if rows := [patch_row(case, options) for case in options.cases if case != "lossless"]:
        speeds = [f"{call}: GB/s; x bare pass; x zstd" for call in ("diff", "apply")]
        print(
            table(
                ["model, rate, steps", "changed", "MB", "xor + zstd / ours", "ours / entropy", *speeds],
                rows,
                1,
            )
        )
    if "lossless" in options.cases:
        rows = [row for name in PHASES for row in lossless_rows(name, options)]
        print("\n" + table(["without a base", "size", "encode, GB/s", "decode, GB/s"], rows, 1))


if __name__ == "__main__":
    main(tyro.cli(Options, description=__doc__))
