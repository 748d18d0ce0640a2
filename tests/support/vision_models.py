"""Tiny models of several vision-language architectures, with random weights."""

from pathlib import Path
from typing import Any

from examples.vision.tiny import TEMPLATE, build_tokenizer

TEXT = {
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "max_position_embeddings": 1024,
    "bos_token_id": None,
    "initializer_range": 0.05,
}
TOWER = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
TOWER |= {"image_size": 32, "patch_size": 8, "vision_use_head": False}


def _template(image: str) -> str:
    return TEMPLATE.replace("<image>", image)


def _llava(tokenizer: Any, text: dict[str, Any]) -> tuple[Any, Any]:
    from transformers import LlavaConfig, LlavaProcessor, SiglipImageProcessorPil

    config = LlavaConfig(
        text_config={"model_type": "llama", **text},
        vision_config={"model_type": "siglip_vision_model", **TOWER},
        image_seq_length=16,
        vision_feature_select_strategy="full",
        vision_feature_layer=-1,
        image_token_index=tokenizer.convert_tokens_to_ids("<image>"),
    )
    options = {"patch_size": 8, "vision_feature_select_strategy": "full", "num_additional_image_tokens": 0}
    images = SiglipImageProcessorPil(size={"height": 32, "width": 32})
    return config, LlavaProcessor(images, tokenizer, chat_template=TEMPLATE, **options)


def _gemma3(tokenizer: Any, text: dict[str, Any]) -> tuple[Any, Any]:
    from transformers import Gemma3Config, Gemma3ImageProcessorPil, Gemma3Processor

    config = Gemma3Config(
        text_config={**text, "query_pre_attn_scalar": 32, "sliding_window": 512},
        vision_config=TOWER,
        mm_tokens_per_image=4,
        image_token_index=tokenizer.image_token_id,
        boi_token_index=tokenizer.boi_token_id,
        eoi_token_index=tokenizer.eoi_token_id,
    )
    images = Gemma3ImageProcessorPil(size={"height": 32, "width": 32})
    return config, Gemma3Processor(images, tokenizer, image_seq_length=4, chat_template=_template("<start_of_image>"))


def _qwen(tokenizer: Any, text: dict[str, Any], name: str) -> tuple[Any, Any]:
    import transformers

    is_new = name == "Qwen3VL"
    side = 32 if is_new else 28
    vision: dict[str, Any] = {"depth": 2, "hidden_size": 32, "intermediate_size": 64, "num_heads": 2}
    vision |= {"patch_size": side // 2, "out_hidden_size": text["hidden_size"]}
    rope: dict[str, Any] = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [4, 6, 6]}
    if is_new:
        vision |= {"deepstack_visual_indexes": [0], "num_position_embeddings": 64}
        rope["mrope_interleaved"] = True
    else:
        vision |= {"fullatt_block_indexes": [1], "window_size": 56}
        text = {key: value for key, value in text.items() if key != "head_dim"}
    names = {"image": "image_pad", "video": "video_pad", "vision_start": "vision_start", "vision_end": "vision_end"}
    tokens = {f"{key}_token_id": tokenizer.convert_tokens_to_ids(f"<|{token}|>") for key, token in names.items()}
    config = getattr(transformers, f"{name}Config")(
        text_config={**text, "rope_parameters": rope}, vision_config=vision, **tokens
    )
    images = transformers.Qwen2VLImageProcessorPil(
        patch_size=side // 2,
        merge_size=2,
        temporal_patch_size=2,
        size={"shortest_edge": side**2, "longest_edge": 16 * side**2},
    )
    video = transformers.Qwen3VLVideoProcessor() if is_new else transformers.Qwen2VLVideoProcessor()
    template = _template("<|vision_start|><|image_pad|><|vision_end|>")
    kind = getattr(transformers, f"{name}Processor")
    return config, kind(images, tokenizer, video_processor=video, chat_template=template)


ARCHITECTURES = {
    "llava": _llava,
    "gemma3": _gemma3,
    "qwen2_5_vl": lambda tokenizer, text: _qwen(tokenizer, text, "Qwen2_5_VL"),
    "qwen3_vl": lambda tokenizer, text: _qwen(tokenizer, text, "Qwen3VL"),
}
NEED_TORCHVISION = ("qwen2_5_vl", "qwen3_vl")


def build_vision_model(architecture: str, folder: Path) -> Path:
    """Writes a model with its processor."""
    import torch
    from transformers import AutoModelForImageTextToText

    pads = ("<|vision_start|>", "<|vision_end|>", "<|image_pad|>", "<|video_pad|>")
    special = {"image_token": "<image_soft_token>", "boi_token": "<start_of_image>", "eoi_token": "<end_of_image>"}
    tokenizer = build_tokenizer(*pads, *special.values(), **(special if architecture == "gemma3" else {}))
    ids = {"eos_token_id": tokenizer.eos_token_id, "pad_token_id": tokenizer.pad_token_id}
    config, processor = ARCHITECTURES[architecture](tokenizer, {**TEXT, **ids, "vocab_size": len(tokenizer)})
    torch.manual_seed(0)
    AutoModelForImageTextToText.from_config(config).save_pretrained(folder)
    processor.save_pretrained(folder)
    return folder
