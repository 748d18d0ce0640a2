"""Losses, and the forward pass that computes them.

sft.py, dpo.py, kto.py, reward_model.py, policy_gradient.py (GRPO) and distillation.py each define one family of
objectives. build.py selects the configured objective, and module.py runs the model for it.
"""
