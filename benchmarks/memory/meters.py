"""Meters of the peak memory of a process and of the emulated GPU."""

import ctypes
import os
from pathlib import Path
from threading import Event, Thread
from typing import Any

from benchmarks.compute.launches import CountingGPU

M_MMAP_THRESHOLD = -3


class ProcessMeter:
    """Samples a Linux process's resident memory above its start, without mapped files, which the kernel can drop."""

    def __enter__(self) -> ProcessMeter:
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**17)  # glibc then returns freed tensors at once
        self._start = self._peak = self._resident()
        self._ended = Event()
        Thread(target=self._sample, daemon=True).start()
        return self

    def __exit__(self, *_: Any) -> None:
        self._ended.set()

    @staticmethod
    def _resident() -> int:
        _, resident, of_files, *_ = map(int, Path("/proc/self/statm").read_text().split())
        return (resident - of_files) * os.sysconf("SC_PAGE_SIZE")

    def _sample(self) -> None:
        while not self._ended.wait(0.002):
            self._peak = max(self._resident(), self._peak)

    def take_peak(self) -> int:
        """Return the peak since the previous call, in bytes."""
        peak, self._peak = self._peak, self._resident()
        return max(peak, self._peak) - self._start


class DeviceMeter(CountingGPU):
    """Counts all tensors on the emulated GPU. The side stream's memory pool keeps its peak, as with CUDA."""

    counts_all_tensors = True

    def take_peak(self) -> int:
        """Return the peak since the previous call, in bytes."""
        peak = self.peak.total()
        self.peak[self.current] = self.live[self.current]
        return peak
