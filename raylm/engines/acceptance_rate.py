"""Acceptance rates of speculative decoding, from vLLM's counters."""

from collections import Counter

_PREFIX = "vllm:spec_decode_num_"


def parse_draft_counts(text: str) -> Counter[str]:
    """Returns the numbers of `drafts`, `draft_tokens` and `accepted_tokens`, summed over all engines.

    text: of /metrics, or of prometheus_client's `generate_latest`.
    """
    from prometheus_client.parser import text_string_to_metric_families

    counts = Counter[str]()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if sample.name.startswith(_PREFIX) and sample.name.endswith("_total"):
                counts[sample.name.removeprefix(_PREFIX).removesuffix("_total")] += int(sample.value)
    return counts


def compute_acceptance(counts: Counter[str]) -> dict[str, float | None]:
    """Returns two metrics, which are None if no tokens were drafted.

    acceptance_rate: fraction of the drafted tokens that the target model has accepted.
    mean_accepted_length: mean number of tokens of a step with drafted tokens, including the target model's own token.
    """
    num_accepted = counts["accepted_tokens"]
    num_drafts = counts["drafts"]
    if not num_drafts:
        return {"acceptance_rate": None, "mean_accepted_length": None}
    return {
        "acceptance_rate": round(num_accepted / counts["draft_tokens"], 4),
        "mean_accepted_length": round(1 + num_accepted / num_drafts, 3),
    }
