"""`dance bench`: the speed of the codecs, relative to a bare pass over the same arrays.

    config, bed, timing             the flags, the arrays and calls, and their timing
    images, low_rank, llama         the codecs of images; "lowrank", also on the shapes of Llama
    results, output, summary, gpu   the results, their tables, and the description of the GPU

Terms:

- A *case* is a codec, an operation and a size.
- Its baseline is a *bare pass*, which reads and writes as much memory but computes nothing.
- Another library's version of an operation is called a ``peer`` here, after the folder benchmarks/peers.
"""

from dance.cli.bench.bed import Bed
from dance.cli.bench.config import (
    OPERATIONS,
    BenchConfig,
    Case,
    cases,
    codec_of,
    default_codecs,
    elements,
    sized,
)
from dance.cli.bench.output import print_table, report
from dance.cli.bench.results import Measurement, Measurements
from dance.cli.bench.summary import summarize
from dance.cli.bench.timing import load_peers, measure, measure_llama
from dance.cli.roofline import CpuMachine, CudaMachine, TimedCall

__all__ = [
    "OPERATIONS",
    "Bed",
    "BenchConfig",
    "Case",
    "CpuMachine",
    "CudaMachine",
    "Measurement",
    "Measurements",
    "TimedCall",
    "cases",
    "codec_of",
    "default_codecs",
    "elements",
    "load_peers",
    "measure",
    "measure_llama",
    "print_table",
    "report",
    "sized",
    "summarize",
]
