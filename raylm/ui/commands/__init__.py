"""A run's Chat, Export and Evaluate buttons, which do what `raylm chat`, `export` and `evaluate` do.

Each command gets a checked description of the run (spec.py) and its own process (process.py, worker.py). Unlike
training jobs, commands end with the web UI, so their state is kept in memory (manager.py).
"""
