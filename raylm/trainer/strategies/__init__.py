"""Strategies distribute a training step across ranks: single process, DDP, FSDP2 or DeepSpeed ZeRO.

base.py defines the interface, and build.py builds the configured strategy.
"""
