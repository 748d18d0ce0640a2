import pytest
import torch

from raylm.utils.dtypes import has_native_bf16


@pytest.mark.parametrize(
    ("limit", "expected"),
    [("", True), ("ALL", True), ("AVX512_CORE_BF16", True), ("AVX512_CORE_VNNI", False), ("avx2", False)],
)
def test_a_limit_of_onednn_hides_the_bf16_instructions_of_a_cpu(
    limit: str, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True})
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", limit)
    assert has_native_bf16(torch.device("cpu")) is expected
