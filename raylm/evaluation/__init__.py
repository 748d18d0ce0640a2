"""Evaluation of models: benchmark tasks, losses on datasets, an LLM judge, and paired comparisons of two models."""
