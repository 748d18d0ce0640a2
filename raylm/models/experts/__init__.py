"""Mixture-of-experts support: expert matmuls, adapters, 4-bit weights and routers."""
