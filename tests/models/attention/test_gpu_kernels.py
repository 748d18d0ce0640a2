"""Which attention kernels a model would get on an H100."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AutoConfig

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.attention.packed import VARLEN
from raylm.models.load import load_as_stored, load_for_generation, load_model, select_attention

CPU = torch.device("cpu")
LOADERS = {
    "training and scoring": partial(load_model, device=CPU, precision="fp32"),
    "reward model": partial(load_model, device=CPU, precision="fp32", scores=True),
    "chat": partial(load_for_generation, device=CPU, dtype=torch.float32),
    "as stored": load_as_stored,
}


@pytest.mark.parametrize("load", LOADERS.values(), ids=list(LOADERS))
def test_no_model_gets_cudnn_attention(load: Callable[[ModelConfig], object], tiny_model_dir: Path) -> None:
    with sdpa_kernel([SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION]):
        load(ModelConfig(path=str(tiny_model_dir)))
        assert not torch.backends.cuda.cudnn_sdp_enabled()
        assert torch.backends.cuda.flash_sdp_enabled()


@pytest.mark.parametrize("family", ["deepseek_v2", "deepseek_v3"])
def test_latent_attention_is_judged_by_its_whole_heads(family: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (9, 0))

    def select(**sizes: int) -> str:
        config = ModelConfig(path="x", attention="varlen")
        return select_attention(config, AutoConfig.for_model(family, **sizes), torch.device("cuda"), precision="bf16")

    assert select() == select(qk_nope_head_dim=192, v_head_dim=256) == VARLEN
    for sizes in ({"qk_nope_head_dim": 200}, {"v_head_dim": 264}, {"qk_nope_head_dim": 132}):
        with pytest.raises(ModelError, match="needs a head dimension"):
            select(**sizes)
