"""Memory usage while reading files with very long rows."""

import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

MIB = 2**20


def _peak_growth_mib(path: Path) -> tuple[int, list[str]]:
    """Returns how much the peak memory of a new process grows while it reads a file, and the problems found."""
    program = """
import sys
import pyarrow.parquet
from raylm.data.files.readers import read_rows
def peak():  # of this program alone; getrusage would count the one that started it
    return int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) // 1024
before = peak()
problems = [row.problem for row in read_rows(sys.argv[1]) if row.text is None]
print(peak() - before, *problems, sep="\\n")
"""
    done = subprocess.run([sys.executable, "-c", program, str(path)], capture_output=True, text=True, check=True)
    growth, *problems = done.stdout.splitlines()
    return int(growth), problems


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["json_lines", "parquet", "plain_parquet"])
def test_a_row_of_200_mib_is_refused_within_bounds(tmp_path: Path, kind: str) -> None:
    file = tmp_path / ("a.jsonl.zst" if kind == "json_lines" else "a.parquet")
    if kind == "json_lines":
        with pa.CompressedOutputStream(str(file), "zstd") as sink:
            sink.write(b'{"text": "a"}\n{"text": "' + b"x" * (200 * MIB) + b'"}\n{"text": "b"}\n')
    else:
        table = pa.table({"text": ["a"] * 50 + ["x" * (200 * MIB)] + ["b"] * 50})
        pq.write_table(table, file, compression="zstd", use_dictionary=kind == "parquet")
    growth, problems = _peak_growth_mib(file)
    assert problems == ["is longer than 64 MiB. Split or remove it."]
    assert growth < (300 if kind == "json_lines" else 800)  # a row above the limit; the page and its copies
