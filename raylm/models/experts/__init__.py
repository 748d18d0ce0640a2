"""Mixture-of-experts models: the products of experts, their adapters and 4-bit weights, and routers."""
