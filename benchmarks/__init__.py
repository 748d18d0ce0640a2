"""Importing this package keeps a benchmark and its subprocesses off any Ray cluster that happens to be running."""

import os

os.environ["RAY_ADDRESS"] = "local"
