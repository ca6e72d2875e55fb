"""Counts of GPU work, from the simulated device and the compiled kernels. They are not timings."""

import sys
from pathlib import Path

# The simulated device and the PTX interpreter belong to the tests.
_TESTS = Path(__file__).parents[2] / "tests"
sys.path += [str(_TESTS), str(_TESTS / "support")]
