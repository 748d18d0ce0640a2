"""Finds where a run resumes, and makes sure that a resumed run is still the same run."""
