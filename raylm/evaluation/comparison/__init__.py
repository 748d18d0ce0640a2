"""Turns two models' results into scores, intervals and verdicts."""
