"""Derives random seeds that don't depend on the order of requests."""

import hashlib


def derive_seed(seed: int, key: str | int) -> int:
    """Returns a seed in [0, 2**62) for a request. For several completions of one prompt, vLLM counts up from it."""
    digest = hashlib.blake2b(f"{seed}:{key}".encode(errors="surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 2
