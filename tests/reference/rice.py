"""`rice`: a step for each chunk, Rice codes for each block, and the search for the step that fills a size."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np
from numpy.typing import NDArray

from reference import noise
from reference.dense import Coded, striped_sum
from reference.floats import FLT_MAX, Floats, f32
from reference.frame import Parameters

Integers = NDArray[np.int64]

CHUNK, BLOCK, GROUP, ROUND = 4096, 64, 4, 32
ZEROS, SPARSE, DENSE = 0, 1, 2
FINEST = f32(1) / f32(510)
MAX_UNARY_BITS, MAX_CHUNK_WORDS = 12288, 2058
# The element of each bit of a plane.
PLANE_ORDER = np.arange(BLOCK).reshape(8, 8).T.reshape(-1)


def divide_up(a: int, b: int) -> int:
    return -(-a // b)


def bits_of(value: Any) -> int:
    return int(f32(value).view(np.uint32))


def to_bits(numbers: Any, width: int) -> Integers:
    return (np.asarray(numbers, np.int64)[:, None] >> np.arange(width) & 1).reshape(-1)


def from_bits(bits: Integers, width: int) -> Integers:
    return bits.reshape(-1, width) @ (1 << np.arange(width))


def signed16(numbers: Any) -> Any:
    return (numbers + 2**15) % 2**16 - 2**15


# ---- one chunk


@dataclass
class Rounded:
    """A chunk as its step, its centre, and its codes in whole blocks."""

    step: np.float32
    centre: int
    codes: Integers

    def values(self, n: int) -> Floats:
        codes = self.codes.reshape(-1)[:n]
        multiples = signed16(np.where(codes % 2, -(codes + 1) // 2, codes // 2) + self.centre)
        return np.clip(multiples.astype(f32) * self.step, -FLT_MAX, FLT_MAX)

    def kinds(self) -> Integers:
        k = np.maximum(np.frexp(self.codes.sum(axis=1) + 24)[1] - 7, 0)
        groups = self.groups().sum(axis=1)
        return np.where((k > 0) | (groups >= 12), DENSE + k, np.where(groups > 0, SPARSE, ZEROS))

    def groups(self) -> NDArray[np.bool_]:
        return self.codes.reshape(-1, BLOCK // GROUP, GROUP).any(axis=2)

    def quotients(self, kinds: Integers) -> Integers:
        is_sent = np.repeat(self.groups() | (kinds >= DENSE)[:, None], GROUP, axis=1)
        return (self.codes >> np.maximum(kinds - DENSE, 0)[:, None])[is_sent]

    def words(self) -> int:
        """The size of `write`, without its work."""
        kinds = self.kinds()
        if not kinds.any() and self.centre == 0:
            return 0
        bits = BLOCK * np.maximum(kinds - DENSE, 0).sum() + 16 * (kinds == SPARSE).sum()
        return 2 + divide_up(len(kinds), 8) + divide_up(int(bits + (self.quotients(kinds) + 1).sum()), 32)

    def slope(self, stochastic: bool) -> int:
        sums = self.codes.sum(axis=1)
        return int(np.minimum(6 * sums, (12 if stochastic else 27) + 5 * sums // 8).clip(max=BLOCK).sum())

    def write(self) -> bytes:
        kinds = self.kinds()
        if not kinds.any() and self.centre == 0:
            return b""
        parts = [
            to_bits([bits_of(self.step), self.centre % 2**16], 32),
            to_bits(np.pad(kinds, (0, -len(kinds) % 8)), 4),
        ]
        planes = self.codes[:, None, PLANE_ORDER] >> np.arange(16)[:, None] & 1
        parts.append(planes[np.arange(16) < (kinds - DENSE)[:, None]].reshape(-1))
        parts.append(self.groups()[kinds == SPARSE].reshape(-1))
        queue = self.quotients(kinds)
        while len(queue) >= ROUND:  # as many rounds at once as are waiting
            taken, queue = np.split(queue, [len(queue) // ROUND * ROUND])
            parts.append(taken > 0)
            queue = np.concatenate([queue, taken[taken > 0] - 1])
        parts += [np.arange(quotient + 1) < quotient for quotient in queue]
        data = np.packbits(np.concatenate(parts).astype(np.uint8), bitorder="little").tobytes()
        return data + bytes(-len(data) % 4)


def zeros(n: int) -> Rounded:
    return Rounded(f32(0), 0, np.zeros((divide_up(n, BLOCK), BLOCK), np.int64))


def read(data: bytes, n: int) -> Rounded | None:
    """The chunk of n elements in these bytes; None unless its parts fill exactly its words."""
    chunk = zeros(n)
    if not data:
        return chunk
    blocks = len(chunk.codes)
    bits = np.unpackbits(np.frombuffer(data, np.uint8), bitorder="little").astype(np.int64)
    planes_at = 64 + 32 * divide_up(blocks, 8)
    kinds, unused = np.split(from_bits(bits[64:planes_at], 4), [blocks])
    k = np.maximum(kinds - DENSE, 0)
    masks_at = planes_at + BLOCK * k.sum()
    unary_at = masks_at + 16 * (kinds == SPARSE).sum()
    if unused.any() or not 0 <= len(bits) - unary_at <= MAX_UNARY_BITS:
        return None
    groups = np.repeat((kinds >= DENSE)[:, None], BLOCK // GROUP, axis=1)
    groups[kinds == SPARSE] = bits[masks_at:unary_at].reshape(-1, 16)

    quotients = np.zeros(blocks * BLOCK, np.int64)
    queue, unary = np.flatnonzero(np.repeat(groups, GROUP, axis=1)), bits[unary_at:]
    while len(queue) >= ROUND:
        taken, queue = np.split(queue, [len(queue) // ROUND * ROUND])
        if len(unary) < len(taken):
            return None
        goes_on, unary = np.split(unary, [len(taken)])
        quotients[taken] += goes_on
        queue = np.concatenate([queue, taken[goes_on == 1]])
    last = deque(queue)
    while last and len(unary):
        quotients[last[0]] += unary[0]
        if not unary[0]:
            last.popleft()
        unary = unary[1:]
    if last or len(unary) >= 32 or unary.any():
        return None

    planes = np.zeros((blocks, 16, BLOCK), np.int64)
    planes[np.arange(16) < k[:, None]] = bits[planes_at:masks_at].reshape(-1, BLOCK)
    chunk.codes[:, PLANE_ORDER] = (planes << np.arange(16)[:, None]).sum(axis=1)
    chunk.codes = (chunk.codes + (quotients.reshape(blocks, BLOCK) % 256 << k[:, None])) % 2**16
    chunk.step = np.frombuffer(data, "<f4", 1)[0]
    chunk.centre = int(np.frombuffer(data, "<i2", 1, offset=4)[0])
    return chunk


class Source:
    """The values of a chunk, with what does not depend on its step. ``offsets`` are added before rounding."""

    def __init__(self, v: Floats, offsets: Integers) -> None:
        self.n, self.offsets = v.size, offsets
        self.is_sound = bool(np.isfinite(v).all())
        self.is_empty = not self.is_sound or not v.any()
        self.factor = f32(1)
        if not self.is_empty and not 2.0**-64 <= striped_sum((v * v)[None])[0] <= 2.0**64:
            self.factor = f32(2.0 ** (127 - min(bits_of(np.abs(v).max()) >> 23, 253)))
        self.z = v * self.factor
        self.mean = striped_sum(self.z[None])[0] / f32(self.n)
        self.mean_square = striped_sum((self.z * self.z)[None])[0] / f32(self.n)
        self.rms = np.sqrt(self.mean_square)

    def step(self, relative: np.float32) -> np.float32:
        wanted = max(relative, FINEST) * self.rms
        if self.mean * self.mean >= f32(1 - 2.0**-16) * self.mean_square:
            wanted = f32(2.0 ** (math.frexp(min(max(relative, FINEST), 1))[1] - 1)) * abs(self.mean)
        step = wanted / self.factor
        if step * self.factor < wanted:
            step = np.nextafter(step, f32(np.inf))
        return min(step, FLT_MAX)

    def fixed_point(self, values: Any, step: np.float32) -> Any:
        return np.trunc(values * (f32(65536) / (step * self.factor))).astype(np.int64)

    def round(self, relative: np.float32) -> Rounded:
        chunk = zeros(self.n)
        if self.is_empty:
            return chunk
        chunk.step = self.step(relative)
        if self.mean * self.mean >= f32(0.75) * self.mean_square:
            chunk.centre = int(self.fixed_point(self.mean, chunk.step) + 2**15 >> 16)
        distances = signed16((self.fixed_point(self.z, chunk.step) + self.offsets >> 16) - chunk.centre)
        chunk.codes.reshape(-1)[: self.n] = np.where(distances < 0, -2 * distances - 1, 2 * distances)
        return chunk

    def round_within(self, error: np.float32, stochastic: bool) -> Rounded:
        relative = error * f32(2.41 if stochastic else 3.36)
        while not self.is_empty and relative > FINEST and bits_of(step := self.step(relative)) > 1:
            fractions = self.fixed_point(self.z, step) % 2**16 // 64
            squares = fractions * (1024 - fractions) if stochastic else ((fractions + 512) % 1024 - 512) ** 2
            ratio = step * self.factor / self.rms / error
            if f32(squares.sum() + 1024 * self.n) * (ratio * ratio) <= f32(self.n) * f32(2**20 - 2**11):
                break
            relative *= f32(0.875)
        return self.round(relative)


# ---- the search of `bits`


def relative_step(level: int) -> np.float32:
    octave, j = divmod(level, 256)
    return f32(2.0 ** (octave - 9) * (1 + j * (21504 + 44 * j) / 2**23))


def divide_towards_zero(a: int, b: int) -> int:
    return int(Fraction(a, b))


def search(sources: list[Source], bits: np.float32, budget: int, stochastic: bool) -> int | None:
    """The finest level that was tried and fits; None if there is none."""
    count = len(sources)
    tolerance = min(128 * count // 24, budget // 48) + 1
    coarsest = 3523 - int(256 * bits) if bits >= 4 else 5120
    level, gain = 2884 - int(256 * bits), 64

    def run_trial(measured: list[Source], earlier: list[tuple[int, int]]) -> tuple[int, int]:
        """Returns the words and the next move. ``earlier`` has the levels and estimates of these chunks."""
        nonlocal gain
        chunks = [source.round(relative_step(level)) for source in measured]
        words = sum(chunk.words() for chunk in chunks)
        excess = words - (budget - tolerance // 2) * len(measured) // count
        slope = sum(chunk.slope(stochastic) for chunk in chunks)
        estimate = min(max(divide_towards_zero(8192 * excess, slope + 1), -1024), 1024)
        if earlier:
            moved, gained = level - earlier[-1][0], earlier[-1][1] - estimate
            if moved * gained > 0 and abs(moved) >= 8:
                gain = min(max(64 * moved // gained, 16), 128)
        earlier.append((level, estimate))
        return words, divide_towards_zero(estimate * gain, 64)

    earlier: list[tuple[int, int]] = []
    for _ in range(3 if count >= 26 else 0):
        _, move = run_trial(sources[6::13], earlier)
        level = min(max(level + move, 0), coarsest)
        if abs(move) <= 32:
            break
    low, high, earlier = -1, coarsest + 1, []
    for trial in range(1, 13):
        words, move = run_trial(sources, earlier)
        low, high = (low, level) if words <= budget else (level, high)
        if 0 <= budget - words <= tolerance or high - low == 1:
            break
        if low >= 0 and high <= coarsest:
            level = level + move if trial < 4 and low < level + move < high else (low + high) // 2
        elif trial < 4:
            level += move
        elif low < 0:
            level += min(move, -(2 ** (trial - 1)))
        else:
            level = coarsest if trial == 11 else level + max(move, 2 ** (trial - 1))
        level = min(max(level, low + 1), high - 1)
    return high if high <= coarsest else None


# ---- payloads


class Rice:
    name = "rice"
    id = 19
    block = CHUNK

    def __init__(
        self, error: float | None = None, bits: float | None = None, rounding: str = "nearest"
    ) -> None:
        self.sized = bits is not None
        self.argument = f32(bits if bits is not None else 0.01 if error is None else error)
        self.stochastic = rounding == "stochastic"

    @classmethod
    def of(cls, parameters: Parameters, kinds: Any) -> Rice:
        argument = np.uint32(parameters.argument).view(f32)
        option, low, high = ("bits", 0.25, 11) if parameters.mode & 2 else ("error", 0.001, 4)
        if parameters.mode > 3 or not f32(low) <= argument <= high:
            raise ValueError(parameters)
        return cls(**{option: argument}, rounding="stochastic" if parameters.mode & 1 else "nearest")

    def parameters(self, numel: int, count: int = 0) -> Parameters:
        return Parameters(mode=self.stochastic + 2 * self.sized, count=count, argument=bits_of(self.argument))

    def most_words(self, numel: int) -> int:
        if self.sized:
            return math.ceil(float(self.argument) * 2 * divide_up(numel, BLOCK)) + 4 if numel else 0
        block_bits = (bits_of(f32(2.03) / self.argument + f32(2.5)) >> 17) - 7993
        full, rest = divmod(divide_up(numel, BLOCK), CHUNK // BLOCK)
        chunk_words = [3 + divide_up(blocks, 8) + divide_up(blocks * block_bits, 32) for blocks in (64, rest)]
        return full * chunk_words[0] + (chunk_words[1] if rest else 0)

    def nbytes(self, numel: int, dtype: str, count: int) -> int:
        """The bytes of a payload of ``count`` words; ValueError if it cannot have that many."""
        most = self.most_words(numel)
        if not (most if self.sized else divide_up(numel, CHUNK)) <= count <= most:
            raise ValueError(count)
        return 4 * count

    def offsets(self, numel: int, seed: int) -> Integers:
        if not self.stochastic:
            return np.full(numel, 2**15, np.int64)
        halves = noise.random_halves(seed, divide_up(numel, BLOCK) * 32).reshape(-1, 32)
        return np.hstack([halves, halves.byteswap()]).reshape(-1)[:numel].astype(np.int64)

    @np.errstate(all="ignore")
    def encode(self, v: Floats, dtype: str, seed: int) -> Coded:
        offsets = self.offsets(v.size, seed)
        sources = [Source(v[at : at + CHUNK], offsets[at : at + CHUNK]) for at in range(0, v.size, CHUNK)]
        budget = self.most_words(v.size) - len(sources)
        if not self.sized or not sources:
            chunks = [source.round_within(self.argument, self.stochastic) for source in sources]
        elif (level := search(sources, self.argument, budget, self.stochastic)) is None:
            chunks = [zeros(source.n) for source in sources]
        else:
            chunks = [source.round(relative_step(level)) for source in sources]
        parts = [chunk.write() for chunk in chunks]
        payload = np.cumsum([len(part) // 4 for part in parts]).astype("<u4").tobytes() + b"".join(parts)
        if self.sized:
            payload = payload.ljust(4 * self.most_words(v.size), b"\0")
        decoded = [chunk.values(source.n) for chunk, source in zip(chunks, sources, strict=True)]
        return Coded(
            payload=payload,
            decoded=np.concatenate([np.zeros(0, f32), *decoded]),
            sound=np.repeat(np.array([source.is_sound for source in sources], bool), CHUNK)[: v.size],
            sent=np.ones(v.size, np.bool_),
            count=len(payload) // 4,
        )

    def split(self, payload: bytes, numel: int) -> list[tuple[bytes, int]] | None:
        """The bytes and the elements of each chunk; None if the structure is invalid."""
        count = divide_up(numel, CHUNK)
        body, chunks, begin = payload[4 * count :], [], 0
        for index, end in enumerate(np.frombuffer(payload, "<u4", count).tolist()):
            n = min(CHUNK, numel - CHUNK * index)
            if end != begin:
                if not 2 + divide_up(n, 8 * BLOCK) <= end - begin <= MAX_CHUNK_WORDS or 4 * end > len(body):
                    return None
                step, centre = np.frombuffer(body, "<u4", 2, offset=4 * begin)
                if not 0 < step < 0x7F800000 or centre >= 2**16:
                    return None
            chunks.append((body[4 * begin : 4 * end], n))
            begin = end
        padding = body[4 * begin :]
        return None if any(padding) or (padding and not self.sized) else chunks

    def verdict(self, payload: bytes, numel: int) -> str:
        chunks = self.split(payload, numel)
        if chunks is None:
            return "payload"
        return "" if all(read(data, n) for data, n in chunks) else "codes"

    @np.errstate(all="ignore")
    def decode(self, payload: bytes, numel: int, dtype: str, seed: int) -> Floats:
        chunks = self.split(payload, numel)
        assert chunks is not None
        return np.concatenate(
            [np.zeros(0, f32), *((read(data, n) or zeros(n)).values(n) for data, n in chunks)]
        )
