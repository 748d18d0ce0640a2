"""Runs at the start of every Python process that a test launches: conftest.py puts this folder on PYTHONPATH.

These processes spend most of their short lives importing PyTorch, Ray and vLLM, and about a sixth of that time goes
to full garbage collections that find nothing. Young objects are still collected as usual.
"""

import gc
import os

young, middle, _ = gc.get_threshold()
gc.set_threshold(young, middle, 1000)

if "RAYLM_TEST_DAY" in os.environ:
    from tests.support.bad_day import join_day

    join_day(setattr)
