"""Runs at the start of every Python process that a test launches: conftest.py puts this folder on PYTHONPATH.

These processes spend most of their short lives importing PyTorch, Ray and vLLM, and about a sixth of that time goes
to full garbage collections that find nothing. Young objects are still collected as usual.
"""

import gc
import os
import sys

young, middle, _ = gc.get_threshold()
gc.set_threshold(young, middle, 1000)

# A test's own `ray start` or `ray.init` mustn't ask the clouds' metadata services either.
if any(argument.endswith("ray/dashboard/dashboard.py") for argument in sys.orig_argv):
    from raylm.cluster.ray_internals import make_dashboard_environment

    os.environ |= make_dashboard_environment()

if "RAYLM_TEST_DAY" in os.environ:
    from tests.support.bad_day import join_day

    join_day(setattr)
