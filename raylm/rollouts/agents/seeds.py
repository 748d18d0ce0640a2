"""Makes the random numbers of an agent depend on the seed of its conversation, and on nothing else.

Three kinds of generators need it: the global ones of `random`, NumPy and PyTorch; those that exist after an import,
which would repeat the same numbers in each process; and those that are created later without a seed. `secrets`, `uuid`
and `os.urandom` keep using the operating system.
"""

import gc
import os
import random
from collections.abc import Iterable
from typing import TypeAlias

import numpy as np
import torch

Generator: TypeAlias = random.Random | np.random.BitGenerator | torch.Generator

_ENTROPY = random.Random(0)
"""Source of the seeds of generators that are created without one."""


def replace_entropy() -> None:
    """Makes `random.Random()` and NumPy's generators take a missing seed from `seed_generators`, for the rest of this
    process and in its forks."""
    seed_with_value = random.Random.seed

    def seed(self: random.Random, a: int | float | str | bytes | bytearray | None = None, version: int = 2) -> None:
        seed_with_value(self, _ENTROPY.getrandbits(128) if a is None else a, version)

    def seed_fork() -> None:
        _ENTROPY.seed(_ENTROPY.getrandbits(128))
        random.seed(_ENTROPY.getrandbits(128))

    random.Random.seed = seed  # type: ignore[method-assign]
    np.random.bit_generator.randbits = _ENTROPY.getrandbits  # type: ignore[attr-defined]  # NumPy has no public hook
    os.register_at_fork(after_in_child=seed_fork, after_in_parent=_ENTROPY.random)


def find_generators() -> list[Generator]:
    """Returns the generators that were created since `gc.freeze`."""
    tracked = gc.get_objects()
    values = [*tracked, *gc.get_referents(*tracked)]  # the collector does not track PyTorch's generators
    kinds = {kind for kind in set(map(type, values)) if issubclass(kind, Generator)}
    kinds -= {random.SystemRandom, np.random.BitGenerator}
    return [value for value in values if type(value) in kinds]


def seed_generators(generators: Iterable[Generator], seed: str) -> None:
    """Seeds the global generators and `generators`. The new state of each also depends on its old state, so generators
    stay different from each other, in whatever order they are listed."""
    for generator in {id(generator): generator for generator in generators}.values():
        if isinstance(generator, random.Random):
            generator.seed(_derive(seed, generator.random()))
        elif isinstance(generator, torch.Generator):
            generator.manual_seed(_derive(seed, generator.initial_seed()))
        else:
            generator.state = type(generator)(_derive(seed, generator.random_raw())).state
    _ENTROPY.seed(_derive(seed, "entropy"))
    random.seed(_derive(seed, "random"))
    np.random.seed(_derive(seed, "numpy") % 2**32)
    torch.manual_seed(_derive(seed, "torch"))


def _derive(seed: str, label: str | float) -> int:
    return random.Random(f"{seed}:{label}").getrandbits(63)
