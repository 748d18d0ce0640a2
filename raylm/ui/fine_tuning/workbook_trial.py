"""Converts the workbook on stdin with limited memory. Prints its problem, or fails if it exceeds argv[1] MiB as CSV."""

import resource
import sys

from raylm.data.schema import RowProblem
from raylm.data.sources.workbooks import export_sheet

_MEMORY_BYTES = 2**30

if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))
    try:
        lines = export_sheet(sys.stdin.buffer.read(), None)
        sys.exit(sum(len(line.encode()) for line in lines) > float(sys.argv[1]) * 2**20)
    except RowProblem as problem:
        sys.stdout.buffer.write(str(problem).encode())
