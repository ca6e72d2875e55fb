"""`MemoryMeter`: how many steps in flight the G-Node's memory holds."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch

from dance.base.memory import read_free_memory, read_peak_memory, read_used_memory
from dance.gan.attached.base.rules import MAX_LAG

# A backward pass needs memory too, and a step without feedback keeps its graph for one more round.
_SPARE_FLIGHTS = 2
_PROBE_FLIGHTS = 8  # the free memory is read for so many first steps, and then for one in so many


class MemoryMeter:
    """``has_site`` says that this process also trains a discriminator, between the passes."""

    def __init__(self, devices: Collection[torch.device], *, has_site: bool) -> None:
        self.max_lag = MAX_LAG
        self._has_site = has_site
        self._flight_nbytes = dict.fromkeys(devices, 1)  # the most that the passes of one step have kept
        self._most_used_nbytes = dict.fromkeys(devices, 0)  # after any of them
        self._num_flights = 0
        self._earlier_peaks = {device: _read_peak_nbytes(device) for device in devices if has_site}

    @contextmanager
    def measure_flight(self, num_earlier: int) -> Iterator[None]:
        """Measures the passes of one step, while ``num_earlier`` others are in flight."""
        before = {device: _read_used_nbytes(device) for device in self._flight_nbytes}
        yield
        for device, earlier_nbytes in before.items():
            nbytes = _read_used_nbytes(device)
            self._flight_nbytes[device] = max(self._flight_nbytes[device], nbytes - earlier_nbytes)
            self._most_used_nbytes[device] = max(self._most_used_nbytes[device], nbytes)
        self._num_flights += 1
        if self._num_flights < _PROBE_FLIGHTS or self._num_flights % _PROBE_FLIGHTS == 0:
            num_free = min(map(self._count_free_flights, self._flight_nbytes))
            self.max_lag = max(0, num_earlier + num_free - _SPARE_FLIGHTS)

    def _count_free_flights(self, device: torch.device) -> int:
        """A peak from before the run, as of pretraining, says nothing about the discriminator."""
        site_nbytes = 0
        if self._has_site and (peak_nbytes := _read_peak_nbytes(device)) != self._earlier_peaks[device]:
            site_nbytes = peak_nbytes - self._most_used_nbytes[device]
        return (_read_free_nbytes(device) - max(site_nbytes, 0)) // self._flight_nbytes[device]


def _read_peak_nbytes(device: torch.device) -> int:
    return torch.cuda.max_memory_allocated(device) if device.type == "cuda" else read_peak_memory()


def _read_used_nbytes(device: torch.device) -> int:
    return torch.cuda.memory_allocated(device) if device.type == "cuda" else read_used_memory()


def _read_free_nbytes(device: torch.device) -> int:
    if device.type != "cuda":
        return read_free_memory()
    free_nbytes, _ = torch.cuda.mem_get_info(device)
    return free_nbytes + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
