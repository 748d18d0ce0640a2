"""Starts or resumes a run, and makes sure that a resumed run is still the same run."""
