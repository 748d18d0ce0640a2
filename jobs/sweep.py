"""Runs `raylm sweep` as a Ray job.

ray job submit --working-dir . -- python -m jobs.sweep tune/lora.yaml dir=/shared/sweeps/lora
ray job submit --working-dir . -- python -m jobs.sweep --learning-curve my_run.yaml dir=/shared/sweeps/curve
"""

import sys

from raylm.cli import main

if __name__ == "__main__":
    sys.exit(main(["sweep", *sys.argv[1:]]))
