"""examples/convert_legacy_model.py, on tiny models in the publishers' layouts."""

import io
import json
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM, GlmConfig, LlamaConfig, PreTrainedModel

import raylm
from raylm.data.templates.resolve import load_chat_template
from raylm.models.tokenizer import detect_added_bos, load_tokenizer
from tests.support.in_process import train
from tests.trainer.support import make_config

sentencepiece = pytest.importorskip("sentencepiece")

SCRIPT = Path(__file__).parents[2] / "examples/convert_legacy_model.py"
TEXT = " people  like philosophy...\n你好 12"
NUM_PIECES = 290
SIZES = {"hidden_size": 32, "num_attention_heads": 4}
LLAMA = SIZES | {"vocab_size": 304, "intermediate_size": 48, "num_hidden_layers": 1, "max_position_embeddings": 64}
LLAMA |= {"rms_norm_eps": 1e-3, "hidden_act": "silu"}
INTERNLM2 = {"num_key_value_heads": 2, "rope_theta": 500, "rope_scaling": {"type": "dynamic", "factor": 2}}
CHATGLM = SIZES | {"padded_vocab_size": 304, "ffn_hidden_size": 48, "num_layers": 1, "seq_length": 64}
CHATGLM |= {"layernorm_epsilon": 1e-3, "kv_channels": 8, "multi_query_group_num": 2, "architectures": ["ChatGLMModel"]}
CONFIGS = {
    "internlm2": LLAMA | INTERNLM2 | {"architectures": ["InternLM2ForCausalLM"]},
    "baichuan": LLAMA | {"architectures": ["BaiChuanForCausalLM"]},
    "chatglm2": CHATGLM,
    "chatglm3": CHATGLM,
}
CHAT = [{"role": "user", "content": "people"}, {"role": "assistant", "content": "like"}]


def build_reference(family: str) -> PreTrainedModel:
    if family == "internlm2":
        rope = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 500.0}
        config = LlamaConfig(**LLAMA, num_key_value_heads=2, rope_parameters=rope)
    elif family == "baichuan":
        config = LlamaConfig(**LLAMA)
    else:
        config = GlmConfig(**LLAMA, num_key_value_heads=2, head_dim=8, pad_token_id=0, eos_token_id=2)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(config).requires_grad_(False)
    for weight in model.parameters():
        weight.normal_(std=0.3)
    return model


def pack_weights(model: PreTrainedModel, family: str) -> dict[str, torch.Tensor]:
    block = model.model.layers[0]
    projections = (block.self_attn.q_proj, block.self_attn.k_proj, block.self_attn.v_proj)
    query, key, value = (projection.weight for projection in projections)
    if family == "baichuan":
        fused = ("q_proj", "k_proj", "v_proj")
        weights = {name: weight for name, weight in model.state_dict().items() if name.split(".")[-2] not in fused}
        return weights | {"model.layers.0.self_attn.W_pack.weight": torch.cat([query, key, value])}
    if family == "internlm2":
        groups = [query[:16], key[:8], value[:8], query[16:], key[8:], value[8:]]
        return {
            "model.tok_embeddings.weight": model.model.embed_tokens.weight,
            "model.layers.0.attention.wqkv.weight": torch.cat(groups),
            "model.layers.0.attention.wo.weight": block.self_attn.o_proj.weight,
            "model.layers.0.feed_forward.w1.weight": block.mlp.gate_proj.weight,
            "model.layers.0.feed_forward.w2.weight": block.mlp.down_proj.weight,
            "model.layers.0.feed_forward.w3.weight": block.mlp.up_proj.weight,
            "model.layers.0.attention_norm.weight": block.input_layernorm.weight,
            "model.layers.0.ffn_norm.weight": block.post_attention_layernorm.weight,
            "model.norm.weight": model.model.norm.weight,
            "output.weight": model.lm_head.weight,
        }
    layer = "transformer.encoder.layers.0"
    return {
        "transformer.embedding.word_embeddings.weight": model.model.embed_tokens.weight,
        "transformer.rotary_pos_emb.inv_freq": torch.ones(2),
        f"{layer}.self_attention.query_key_value.weight": torch.cat([query, key, value]),
        f"{layer}.self_attention.query_key_value.bias": torch.cat([projection.bias for projection in projections]),
        f"{layer}.self_attention.dense.weight": block.self_attn.o_proj.weight,
        f"{layer}.mlp.dense_h_to_4h.weight": block.mlp.gate_up_proj.weight,
        f"{layer}.mlp.dense_4h_to_h.weight": block.mlp.down_proj.weight,
        f"{layer}.input_layernorm.weight": block.input_layernorm.weight,
        f"{layer}.post_attention_layernorm.weight": block.post_attention_layernorm.weight,
        "transformer.encoder.final_layernorm.weight": model.model.norm.weight,
        "transformer.output_layer.weight": model.lm_head.weight,
    }


def write_sentencepiece(folder: Path, family: str, normalization: str = "identity") -> Callable[[str], list[int]]:
    proto = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter([TEXT]),
        model_writer=proto,
        model_type="bpe",
        vocab_size=NUM_PIECES,
        byte_fallback=True,
        normalization_rule_name=normalization,
        remove_extra_whitespaces=False,
        add_dummy_prefix=family != "internlm2",
        user_defined_symbols=[] if "glm" in family else ["[UNUSED]", "...", "\n"],
        minloglevel=2,
    )
    (folder / "tokenizer.model").write_bytes(proto.getvalue())
    return sentencepiece.SentencePieceProcessor(model_proto=proto.getvalue()).encode


def publish(folder: Path, family: str, **changes: Any) -> Callable[[str], list[int]]:
    """Writes a model whose code must not run, and returns SentencePiece's `encode` for it."""
    code = {"auto_map": {"AutoConfig": "tokenization_chatglm.Config"}}
    (folder / "config.json").write_text(json.dumps(CONFIGS[family] | code | changes))
    (folder / "tokenization_chatglm.py").write_text("1 / 0  # <|user|>" if family == "chatglm3" else "1 / 0")
    (folder / "MODEL_LICENSE").write_text("terms")
    weights = list(pack_weights(build_reference(family), family).items())
    if family == "internlm2":
        settings = {"added_tokens_decoder": {"3": {"content": "<|im_end|>"}}}
        settings["chat_template"] = "<s>{% for turn in messages %}{{ turn.content }}<|im_end|>{% endfor %}"
        save_file(dict(weights), folder / "model.safetensors")
    else:
        settings = {"add_bos_token": False}
        torch.save(dict(weights[:3]), folder / "pytorch_model-1.bin")
        torch.save(dict(weights[3:]), folder / "pytorch_model-2.bin")
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return write_sentencepiece(folder, family)


def convert(folder: Path) -> str:
    output = str(folder / "converted")
    runpy.run_path(str(SCRIPT))["main"]([str(folder), output])
    return output


def assert_refused(folder: Path, culprit: str) -> None:
    before = set(folder.rglob("*"))
    with pytest.raises(SystemExit, match=f": .*{culprit}"):
        convert(folder)
    assert set(folder.rglob("*")) == before


@pytest.mark.parametrize(
    ("family", "start", "ends"),
    [
        ("internlm2", [1], [2, 3]),
        ("baichuan", [], [2]),
        ("chatglm2", [291, 293], [2]),
        ("chatglm3", [291, 293], [2, 296, 298]),
    ],
)
def test_logits_and_tokens_are_unchanged(tmp_path: Path, family: str, start: list[int], ends: list[int]) -> None:
    encode = publish(tmp_path, family)
    output = convert(tmp_path)
    model = AutoModelForCausalLM.from_pretrained(output)
    input_ids = torch.arange(100)[None]  # long enough for dynamic RoPE
    torch.testing.assert_close(model(input_ids).logits, build_reference(family)(input_ids).logits)
    assert model.generation_config.eos_token_id == ends
    tokenizer = load_tokenizer(output)
    assert tokenizer.encode(TEXT) == start + encode(TEXT)
    assert tokenizer.decode(start + encode(TEXT), skip_special_tokens=True) == TEXT
    assert tokenizer.encode(detect_added_bos(tokenizer) + TEXT, add_special_tokens=False) == start + encode(TEXT)
    assert Path(output, "MODEL_LICENSE").read_text() == "terms"


@pytest.mark.parametrize(
    ("family", "template", "parts"),
    [
        ("internlm2", "auto", [1, "people", 3, "like", 3]),
        ("chatglm2", "auto", [291, 293, "[Round 1]\n\n问：people\n\n答：like", 2]),
        ("chatglm3", "auto", [291, 293, 296, "\n", "people", 297, "\n", "like"]),
        ("chatglm3", "chatglm3", [291, 293, 296, "\n", "people", 297, "\n", "like"]),
    ],
)
def test_chats_have_the_publishers_format(tmp_path: Path, family: str, template: str, parts: list[int | str]) -> None:
    encode = publish(tmp_path, family)
    tokenizer = load_tokenizer(convert(tmp_path))
    jinja = load_chat_template(template, tokenizer, family).to_jinja()
    expected = [token for part in parts for token in (encode(part) if isinstance(part, str) else [part])]
    assert tokenizer.apply_chat_template(CHAT, chat_template=jinja)["input_ids"] == expected


@pytest.mark.parametrize(
    ("family", "changes", "culprit"),
    [
        ("baichuan", {"architectures": ["BaichuanForCausalLM"]}, "BaichuanForCausalLM"),
        ("baichuan", {"num_hidden_layers": 2}, r"layers\.1"),
        ("internlm2", {"bias": True}, "bias"),
        ("internlm2", {"num_key_value_heads": 4}, "self_attn"),
        ("internlm2", {"rope_scaling": {"type": "yarn"}}, "yarn"),
        ("chatglm2", {"rope_ratio": 16}, "rope_ratio"),
        ("chatglm3", {"quantization_bit": 4}, "quantization_bit"),
    ],
)
def test_other_variants_are_refused(tmp_path: Path, family: str, changes: dict[str, Any], culprit: str) -> None:
    publish(tmp_path, family, **changes)
    assert_refused(tmp_path, culprit)


def test_a_tokenizer_that_would_change_is_refused(tmp_path: Path) -> None:
    publish(tmp_path, "baichuan")
    write_sentencepiece(tmp_path, "baichuan", "nmt_nfkc")
    assert_refused(tmp_path, r"tokenizer\.model")


def test_a_pickle_runs_no_code(tmp_path: Path) -> None:
    class Attack:
        def __reduce__(self) -> tuple[Any, ...]:
            return open, (str(tmp_path / "trace"), "w")

    publish(tmp_path, "baichuan")
    torch.save({"lm_head.weight": Attack()}, tmp_path / "pytorch_model-2.bin")
    assert_refused(tmp_path, "pytorch_model-2")


def test_an_existing_folder_is_left_alone(tmp_path: Path) -> None:
    publish(tmp_path, "baichuan")
    (tmp_path / "converted").mkdir()
    assert_refused(tmp_path, "converted")


@pytest.mark.integration
def test_a_converted_model_learns_to_answer_and_stop(tmp_path: Path) -> None:
    publish(tmp_path, "chatglm3")
    data = tmp_path / "chats.json"
    data.write_text(json.dumps([{"messages": CHAT}]))
    settings = [f"data.train={data}", "training.global_batch_size=1", "training.num_epochs=40", "export.enabled=true"]
    train(make_config(Path(convert(tmp_path)), tmp_path / "run", *settings))
    assert raylm.chat(tmp_path / "run", "people", temperature=0, max_tokens=12).strip() == "like"
