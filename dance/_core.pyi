"""The typed face of the C++ extension (csrc/bindings); import dance.codecs._native instead."""

from collections.abc import Buffer, Mapping, Sequence
from typing import Any, TypedDict

from numpy.typing import NDArray

type Readable = Buffer | NDArray[Any]

class Spec:
    """The parameters of a codec as a header carries them; immutable."""

    def __init__(
        self,
        *,
        id: int,
        mode: int = 0,
        values: int = 0,
        block: int = 0,
        levels: int = 0,
        scope: int = 0,
        count: int = 0,
        argument: float = 0.0,
    ) -> None: ...
    @property
    def id(self) -> int: ...
    @property
    def mode(self) -> int: ...
    @property
    def values(self) -> int: ...
    @property
    def block(self) -> int: ...
    @property
    def levels(self) -> int: ...
    @property
    def scope(self) -> int: ...
    @property
    def count(self) -> int: ...
    @property
    def argument(self) -> float: ...
    def with_count(self, count: int) -> Spec: ...
    def decodes_like(self, other: Spec) -> bool: ...

class Meter:
    """The arithmetic of `dance.bandwidth.LinkMeter`, with its state in the form of that class."""

    def __init__(self, window: int) -> None: ...
    def observe(self, num_bytes: int, seconds: float) -> None: ...
    def estimate(self, min_intercept_s: float) -> list[float] | None:
        """Returns the fields of `Line` and then of `Uncertainty` in csrc/bandwidth/line.h."""

    def get_counts(self) -> tuple[int, int, int]:
        """Returns the numbers of observations and of changes, and the index of the last change."""

    def is_lower_bound(self) -> bool: ...
    def is_provisional(self) -> bool: ...
    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, snapshot: Mapping[str, Any]) -> None: ...

class CallCoder:
    """See csrc/messages/call.h, whose structs are tuples here. Arrays and messages are addresses."""

    def __init__(
        self,
        dtype: int,
        rank: int,
        slots: Sequence[object],
        copy: Sequence[int],
        weights: list[float],
        flag: int,
        /,
    ) -> None: ...
    def encode(
        self, phase: int, inputs: Sequence[object], seeds: list[int], round: int, messages: list[int], /
    ) -> tuple[list[int], int, int]: ...
    def check(self, phase: int, round: int, messages: list[int], /) -> int: ...
    def store(self, messages: list[int], input: int, outputs: list[int], dtype: int, /) -> None: ...

def copy_strided(target: int, source: int, dimensions: Sequence[Sequence[int]], width: int, /) -> None: ...

class Reduction:
    """A reduce: its packets, then where the sum goes, then run."""

    def __init__(self, numel: int, weight: float, device: int, stream: int) -> None: ...
    def add(
        self, codec: Spec, dtype: int, seed: int, payload: int, payload_nbytes: int, numel: int
    ) -> None: ...
    def store(self, out: int, out_dtype: int) -> None: ...
    def encode(
        self,
        codec: Spec,
        dtype: int,
        residual: int,
        residual_dtype: int,
        seed: int,
        payload: int,
        payload_nbytes: int,
        flags: int,
        reports_overflow: bool = False,
    ) -> None: ...
    def scratch_nbytes(self) -> int: ...
    def run(self, scratch: int) -> tuple[int, int]: ...

class CodecEntry(TypedDict):
    id: int
    name: str
    sparse: bool
    fixed_size: bool
    seeded: bool

class HeaderFields(TypedDict):
    spec: Spec
    dtype: int
    numel: int
    payload_nbytes: int
    seed: int
    round: int
    sender: int
    payload_crc: int

version: str
cuda_version: str

def codecs() -> list[CodecEntry]: ...
def address(array: Readable, /) -> int: ...
def new_bytes(num_bytes: int, /) -> tuple[NDArray[Any], int]: ...
def readable_floats(array: NDArray[Any], /) -> tuple[int, int, int, Any, int] | None: ...
def writable_floats(array: NDArray[Any], /) -> tuple[int, int, int, Any, int] | None: ...
def tensor_floats(exchange: object, tensor: object, /) -> tuple[int, int, int, Any, int] | None: ...
def payload_nbytes(codec: Spec, dtype: int, numel: int) -> int: ...
def payload_bound(codec: Spec, dtype: int, numel: int) -> int: ...
def num_values(codec: Spec, numel: int) -> int: ...
def encode(
    codec: Spec,
    operation: int,
    x: int,
    dtype: int,
    state: int,
    state_dtype: int,
    numel: int,
    seed: int,
    payload: int,
    payload_nbytes: int,
    device: int,
    stream: int,
    flags: int,
    scratch: int,
    reports_overflow: bool,
    /,
) -> tuple[int, int]: ...
def decode(
    codec: Spec,
    dtype: int,
    seed: int,
    payload: int,
    payload_nbytes: int,
    out: int,
    out_dtype: int,
    numel: int,
    add: bool,
    weight: float,
    device: int,
    stream: int,
    scratch: int,
    /,
) -> None: ...
def indices(
    codec: Spec, dtype: int, seed: int, payload: int, payload_nbytes: int, numel: int, out: int
) -> None: ...
def mix(
    x: int,
    neighbour_sum: int,
    reference: int,
    dtype: int,
    step_size: float,
    numel: int,
    device: int,
    stream: int,
) -> None: ...
def encode_update(
    packet: tuple[Spec, int, int, int],
    start: int,
    residual: int,
    numel: int,
    weights: list[tuple[int, int]],
    /,
) -> int: ...
def outer_step(
    packets: list[tuple[Spec, int, int, int]],
    weight: float,
    rate: float,
    lr: float,
    start: int,
    numel: int,
    weights: list[tuple[int, int]],
    /,
) -> None: ...
def cuda_scratch_nbytes(codec: Spec, dtype: int, numel: int) -> int: ...
def header_write(
    codec: Spec,
    dtype: int,
    numel: int,
    seed: int,
    round: int,
    sender: int,
    payload: int,
    payload_nbytes: int,
) -> bytes: ...
def header_parse(buffer: Readable) -> HeaderFields: ...
def payload_check(header: Readable, payload: int, payload_nbytes: int) -> None: ...
def crc32c(buffer: Readable) -> int: ...
def encode_tensors(
    jobs: Sequence[tuple[int, tuple[int, int, int, bool], int, bool, Spec, int]],
) -> list[tuple[int, bytes]]:
    """Returns (form, bytes) for each (address, folded shape, form, may have labels, codec, seed)."""

def decode_tensors(jobs: Sequence[tuple[int, tuple[int, int, int, bool], int, memoryview]]) -> list[bool]:
    """Returns whether each (address, folded shape, form, bytes) was decoded; see csrc/messages/columns.h."""

# A convolution's outputs, kernel, stride and padding, and the fields of `Norm` in csrc/networks/kernels.h.
type _Convolution = Sequence[int]
type _Norm = tuple[int, int, int, float, int, int, int]

class Filter:
    """See csrc/networks/layers.h. Arrays are addresses."""

    def __init__(
        self, side: int, width: int, conv: _Convolution, weight: int, is_backward: bool, /
    ) -> None: ...
    def apply(
        self, count: int, source: int, target: int, bias: int, addend: int, gate: int, slope: float, /
    ) -> None: ...

def judge_maps(
    count: int,
    side: int,
    width: int,
    layers: Sequence[tuple[_Convolution, Sequence[int]]],
    slope: float,
    addresses: Sequence[int],
    /,
) -> float:
    """See csrc/networks/heads.h. The addresses are the maps and the last layer, each with its gradient.

    Those of a layer are its weight, its bias, and their gradients.
    """

def normalize_maps(count: int, norm: _Norm, output: int, /) -> None: ...
def find_norm_grads(count: int, norm: _Norm, grads: Sequence[int], /) -> None:
    """``grads`` are the fields of `NormGrads`."""

# The fields of `Images` in csrc/images/layout.h, and of `Rounding` in csrc/images/rounding.h.
type _Images = tuple[int, int, Sequence[int], Sequence[int]]
type _Floats = Sequence[float]
type _Rounding = tuple[_Floats, _Floats, _Floats, _Floats, int, bool, bool]

def encode_images(images: _Images, rounding: _Rounding, codes: int, /) -> bytes | None:
    """Here and below, ``codes`` is the address of int16 codes, or 0; see csrc/images/codec.h."""

def decode_images(data: memoryview, images: _Images, codes: int, /) -> None: ...
def read_image_rounding(data: memoryview, channels: int, /) -> _Rounding: ...
def make_image_constants(rounding: _Rounding, channels: int, /) -> bytearray | None: ...
def count_image_codes(images: _Images, /) -> int: ...
def run_image_pass(
    number: int,
    images: _Images,
    constants: int,
    seed: int,
    is_stochastic: bool,
    codes: int,
    device: int,
    stream: int,
    /,
) -> None: ...
def lossless_digest(jobs: Sequence[Sequence[int]]) -> list[list[int]]: ...
def lossless_encode(
    jobs: Sequence[Sequence[int]], out: int, capacity: int, digests: bool = True
) -> list[list[int]]: ...
def lossless_decode(jobs: Sequence[Sequence[int]], digests: bool = True) -> list[list[int]] | None: ...
def lossless_check(jobs: Sequence[Sequence[int]]) -> bool: ...
def lossless_decode_sum(
    addends: Sequence[Sequence[int]], numel: int, weight: float, out: int, dtype: int, add: bool, /
) -> None: ...
def lossless_encode_values(
    addends: Sequence[Sequence[int]],
    weight: float,
    operation: int,
    x: int,
    dtype: int,
    state: int,
    state_dtype: int,
    numel: int,
    payload: int,
    reports_overflow: bool,
    /,
) -> tuple[int, int]: ...
def lossless_apply(jobs: Sequence[Sequence[int]]) -> bool: ...
def lossless_cuda_encode(
    job: Sequence[int], out: int, reports: int, scratch: int, device: int, stream: int, /
) -> None: ...
def lossless_cuda_decode(
    job: Sequence[int], reports: int, scratch: int, device: int, stream: int, /
) -> None: ...
def lossless_cuda_packet_scratch_nbytes(job: Sequence[int], /) -> int: ...
def lossless_cuda_encode_packet(
    job: Sequence[int], nbytes: int, scratch: int, device: int, stream: int, /
) -> None: ...
def lossless_cuda_decode_packet(job: Sequence[int], scratch: int, device: int, stream: int, /) -> None: ...

lossless_cuda_scratch_nbytes: int

class LowRankTiling:
    def __init__(self, shape: Sequence[int]) -> None: ...
    def __len__(self) -> int: ...
    @property
    def num_positions(self) -> int: ...
    @property
    def is_matrix(self) -> bool: ...
    def list_tiles(self) -> list[tuple[int, int, int, int]]: ...  # offset, stride, rows, columns
    def count_values(self, density: float) -> float: ...
    def count_values_per_direction(self) -> float: ...
    def find_max_rank(self, density: float) -> int: ...

class LowRankSource:
    def __init__(
        self,
        *,
        tiling: LowRankTiling,
        density: float,
        wait: float,
        bucket: int,
        dtype: int,
        grad_offset: int,
        residual: int,
        histories: int,
        powers: int,
        lifetimes: int,
        codes: int,
        debt_rank: int = 0,
        debts: int = 0,
        debt_codes: int = 0,
        debt_scales: int = 0,
    ) -> None: ...

def choose_prompt_rank(rank: int, wait: float) -> int: ...

class LowRankLayout:
    def __init__(self, sources: Sequence[LowRankSource], *, parity: int, count_bits: int) -> None: ...
    @property
    def numel(self) -> int: ...
    @property
    def num_tiles(self) -> int: ...
    @property
    def num_positions(self) -> int: ...
    @property
    def report_numel(self) -> int: ...
    @property
    def basis_numel(self) -> int: ...
    @property
    def factor_numel(self) -> int: ...
    @property
    def late_numel(self) -> int: ...
    def copy_table(self) -> bytearray: ...
    # Rows, columns, the rank, its prompt part, that of the debts, whether it sends rows, first tile, tiles,
    # and where its bases, local factors and mean factors begin.
    def list_runs(self) -> list[tuple[int, int, int, int, int, bool, int, int, int, int, int]]: ...
    # The outliers, whether a matrix was unused, and the sources whose reported rows were all used.
    def read_verdicts(self, verdicts: int) -> tuple[int, bool, list[int]]: ...

class LowRankPasses:
    def __init__(
        self,
        *,
        num_tiles: int,
        numel: int,
        count_bits: int,
        seed: int,
        weight: float,
        share: float,
        tiles: int,
        grads: int,
        verdicts: int,
        reports: int,
        scales: int,
        row_peaks: int,
        bases: int,
        local_factors: int,
        mean_factors: int,
        errors: int,
        late_factors: int = 0,
        late_errors: int = 0,
        late_scales: int = 0,
        late_bases: int = 0,
        device: int,
        stream: int,
    ) -> None: ...
    def prepare(self) -> None: ...
    def orthonormalize(self) -> None: ...
    def report(self) -> None: ...
    def accept(self) -> None: ...
    def accept_late(self) -> None: ...
    def deduct_late(self) -> None: ...
    def compute_grams(self) -> None: ...
    def compute_factors(self) -> None: ...
    def expand_factors(self) -> None: ...
    def gather(self, first_tile: int, shape: Sequence[int], local_matrix: int) -> None: ...
    def deduct(self, first_tile: int, shape: Sequence[int], local_matrix: int) -> None: ...
    def unpack(self, first_tile: int, shape: Sequence[int], local_matrix: int) -> None: ...
    def scatter(
        self, first_tile: int, shape: Sequence[int], local_matrix: int, mean_matrix: int, debt_matrix: int
    ) -> None: ...

def cpu_target() -> str: ...
def cpu_targets() -> list[str]: ...
def get_num_threads() -> int: ...
def set_num_threads(num_threads: int) -> None: ...
def set_grain_shift(shift: int) -> None: ...
def num_begun_together() -> int: ...
def cuda_built() -> bool: ...
def cuda_problem() -> str: ...
def cuda_launch_problem() -> str: ...
def cuda_architectures() -> list[int]: ...
