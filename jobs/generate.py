"""Runs `raylm generate` as a Ray job.

ray job submit --working-dir . -- python -m jobs.generate MODEL data=prompts.jsonl output=/shared/completions.jsonl
"""

import sys

from raylm.cli import main

if __name__ == "__main__":
    sys.exit(main(["generate", *sys.argv[1:]]))
