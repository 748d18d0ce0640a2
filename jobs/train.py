"""Runs `raylm train` as a Ray job.

ray job submit --working-dir . -- python -m jobs.train examples/tiny.yaml output=/shared/runs/tiny
"""

import sys

from raylm.cli import main

if __name__ == "__main__":
    sys.exit(main(["train", *sys.argv[1:]]))
