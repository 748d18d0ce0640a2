"""The views of runs, sweeps and evaluations. They only read the operator's folder."""
