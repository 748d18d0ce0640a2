"""The counts of several replicas, and the file of a profile."""

from pathlib import Path

import pytest

from raylm.models.export.input_profile import PROFILE_FILE, InputProfile, read_input_profile
from raylm.serving.drift.reports import DriftCount, sum_counts


def test_replicas_are_summed_by_model_and_reason() -> None:
    entries = [("b", "thinking", 1), ("a", "thinking", 2), ("a", "long_input", 4), ("a", "thinking", 8)]
    counts = [DriftCount(model=model, reason=reason, count=count, message="") for model, reason, count in entries]
    sums = [(entry.model, entry.reason, entry.count) for entry in sum_counts(counts).data]
    assert sums == [("a", "long_input", 4), ("a", "thinking", 10), ("b", "thinking", 1)]


@pytest.mark.parametrize(
    "content", [b"", b"[]", b'{"num_rows": 1, "prompt_tokens": [1]}', b'{"num_rows": 1, "version": 2}', b'{"\xff"']
)
def test_a_damaged_profile_is_only_a_warning(content: bytes, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert read_input_profile(tmp_path) is None
    profile = InputProfile(3, variables={"a": "true"}, prompt_tokens=(1, 2))
    profile.write(tmp_path)
    assert (read_input_profile(tmp_path), caplog.text) == (profile, "")
    (tmp_path / PROFILE_FILE).write_bytes(content)
    assert read_input_profile(tmp_path) is None
    assert "input_profile.json is ignored" in caplog.text
