"""`dance bench`: the speed of the codecs, relative to a bare pass over the same arrays."""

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
from dance.cli.bench.timing import load_peers, measure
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
    "print_table",
    "report",
    "sized",
]
