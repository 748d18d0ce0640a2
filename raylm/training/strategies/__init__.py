"""Strategies distribute a training step to ranks: a single process, DDP, FSDP2 or DeepSpeed ZeRO.

base.py has the interface, and build.py builds the strategy of a configuration.
"""
