"""Microbenchmarks: the speed of the codecs, relative to a bare pass over the same arrays.

Call `run`, or the command ``dance bench``.

    config, bed, timing             the options, the arrays and calls, and their timing
    roofline, tensor_files          the timers and the bare pass of each device; the files of ``data``
    images, low_rank, llama         the codecs of images; "lowrank", also on the shapes of Llama
    results, output, summary, gpu   the results, their tables, and the description of the GPU
    suite                           all that the command measures and prints

Terms:

- A *case* is a codec, an operation and a size.
- Its baseline is a *bare pass*, which reads and writes as much memory but computes nothing.
- Another library's version of an operation is called a ``peer`` here, after the folder benchmarks/peers.
"""

from dance.bench.bed import Bed as Bed
from dance.bench.config import OPERATIONS as OPERATIONS
from dance.bench.config import BenchConfig as BenchConfig
from dance.bench.config import Case as Case
from dance.bench.config import cases as cases
from dance.bench.config import elements as elements
from dance.bench.config import sized as sized
from dance.bench.results import Measurement, Measurements
from dance.bench.roofline import CpuMachine as CpuMachine
from dance.bench.roofline import CudaMachine as CudaMachine
from dance.bench.timing import load_peers as load_peers
from dance.bench.timing import measure as measure
from dance.bench.timing import run

__all__ = ["Measurement", "Measurements", "run"]
