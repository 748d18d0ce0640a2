"""`raylm sweep --learning-curve`: whether fine-tuning was worth it, and whether more data would help.

It is an ordinary sweep of four trials (space.py). Before them, the held-out rows are stored (held_out.py), also with
examples in their prompts (prompting.py). After them, `raylm evaluate` scores each model on these rows (scores.py), and
the scores become a sentence (conclusion.py), a table and a chart (report.py).
"""
