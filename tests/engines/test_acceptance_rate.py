"""vLLM's counters of speculation as rates."""

import pytest

from raylm.engines.acceptance_rate import compute_acceptance, parse_draft_counts

TEXT = """\
# HELP vllm:spec_decode_num_drafts_total Number of spec decoding drafts.
# TYPE vllm:spec_decode_num_drafts_total counter
vllm:spec_decode_num_drafts_total{engine="0",model_name="m"} 10.0
vllm:spec_decode_num_drafts_total{engine="1",model_name="m"} 6.0
# TYPE vllm:spec_decode_num_draft_tokens_total counter
vllm:spec_decode_num_draft_tokens_total{engine="0",model_name="m"} 48.0
# TYPE vllm:spec_decode_num_accepted_tokens_total counter
vllm:spec_decode_num_accepted_tokens_total{engine="0",model_name="m"} 12.0
# TYPE vllm:spec_decode_num_accepted_tokens_per_pos_total counter
vllm:spec_decode_num_accepted_tokens_per_pos_total{engine="0",model_name="m",position="0"} 8.0
"""


def test_rates_follow_from_the_text_of_metrics() -> None:
    assert compute_acceptance(parse_draft_counts(TEXT)) == {"acceptance_rate": 0.25, "mean_accepted_length": 1.75}


@pytest.mark.parametrize("text", ["", "vllm:num_requests_running 3\n"])
def test_without_speculation_there_are_no_rates(text: str) -> None:
    assert compute_acceptance(parse_draft_counts(text)) == {"acceptance_rate": None, "mean_accepted_length": None}
