"""Read-only views of runs, sweeps and evaluations."""
