"""Measures how much host memory a block of code takes."""

import gc
import threading
from pathlib import Path


class Peak:
    """Highest anonymous memory of this process within a block, in MiB above that at its start."""

    def __enter__(self) -> "Peak":
        gc.collect()
        self._start = _anonymous_mib()
        self._highest = self._start
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def _watch(self) -> None:
        while not self._is_over.wait(0.003):
            self._highest = max(self._highest, _anonymous_mib())

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()
        self.mib = self._highest - self._start


def _anonymous_mib() -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon", "RssShmem"))) / 1024
