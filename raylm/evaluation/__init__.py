"""Evaluates models with benchmark tasks, dataset losses, an LLM judge and paired comparisons."""
