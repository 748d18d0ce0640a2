"""Converts InternLM2, Baichuan-7B, ChatGLM2 or ChatGLM3 to an architecture that's built into Transformers.

    python examples/convert_legacy_model.py internlm/internlm2-chat-7b models/internlm2-chat-7b

These models come with code that fails in Transformers 5, but they're Llama or GLM under other names. The weights are
only renamed and split, one file at a time, and none of the model's code runs. It needs the sentencepiece package.
"""

import argparse
import json
import pickle
import re
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from google.protobuf.message import DecodeError
from huggingface_hub import snapshot_download
from huggingface_hub.errors import HFValidationError
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from sentencepiece import SentencePieceProcessor
from sentencepiece.sentencepiece_model_pb2 import ModelProto
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import AutoModelForCausalLM, GlmConfig, LlamaConfig, PreTrainedConfig, PreTrainedTokenizerFast

Settings = dict[str, Any]

COPIED_FILES = ("generation_config.json", "*LICENSE*", "*License*", "NOTICE*")
WEIGHT_FILES = ("model*.safetensors", "pytorch_model*.bin")
SAMPLE = "The philosophy of 2023...\n\ndef add(a, b):\n\treturn  a + b  # 你好，世界。🦙 "
# ChatGLM calls the last two "sop" and "eop", but a fast tokenizer would find those inside "philosophy" and "people".
CHATGLM_TOKENS = ["[MASK]", "[gMASK]", "[sMASK]", "<sop>", "<eop>"]
CHATGLM3_ROLES = ["<|system|>", "<|user|>", "<|assistant|>", "<|observation|>"]
CHATGLM3_TEMPLATE = (
    r"[gMASK]<sop>{% for turn in messages %}{{ '<|' ~ turn.role ~ '|>\n ' ~ turn.content }}{% endfor %}"
    r"{{ '<|assistant|>\n' if add_generation_prompt }}"
)
CHATGLM2_TEMPLATE = (
    r"[gMASK]<sop>{% for turn in messages %}{% if turn.role == 'user' %}"
    r"{{ '[Round ' ~ (loop.index0 // 2 + 1) ~ ']\n\n问：' ~ turn.content ~ '\n\n答：' }}"
    r"{% elif turn.role == 'assistant' %}{{ turn.content ~ (eos_token if loop.last else '\n\n') }}"
    r"{% else %}{{ raise_exception('ChatGLM2 has no ' ~ turn.role ~ ' role') }}{% endif %}{% endfor %}"
)


class ConversionError(Exception):
    """The model can't be converted faithfully."""


def make_llama_config(stored: Settings) -> PreTrainedConfig:
    """Translates InternLM2's or Baichuan's config.json."""
    sizes = ("vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads")
    settings = {key: stored[key] for key in (*sizes, "max_position_embeddings", "rms_norm_eps", "hidden_act")}
    rope = {"rope_type": "default", "rope_theta": float(stored.get("rope_theta", 10000))}
    if scaling := stored.get("rope_scaling"):
        if scaling["type"] not in ("linear", "dynamic"):
            raise ConversionError(f"RoPE scaling of type {scaling['type']} isn't supported.")
        rope |= {"rope_type": scaling["type"], "factor": float(scaling["factor"])}
    return LlamaConfig(**settings, num_key_value_heads=stored.get("num_key_value_heads"), rope_parameters=rope)


def make_glm_config(stored: Settings) -> PreTrainedConfig:
    """Translates ChatGLM's config.json."""
    return GlmConfig(
        vocab_size=stored["padded_vocab_size"],
        hidden_size=stored["hidden_size"],
        intermediate_size=stored["ffn_hidden_size"],
        num_hidden_layers=stored["num_layers"],
        num_attention_heads=stored["num_attention_heads"],
        num_key_value_heads=stored["multi_query_group_num"],
        head_dim=stored["kv_channels"],
        max_position_embeddings=stored["seq_length"],
        rms_norm_eps=stored["layernorm_epsilon"],
        pad_token_id=None,
        eos_token_id=None,
    )


@dataclass(frozen=True)
class Family:
    """How a publisher's architecture maps to a built-in one.

    Attributes:
        renames: Replacements in the weights' names, in order. `QKV` marks the fused attention projection.
        fixed: The only supported values of these settings, which may also be left out.
        groups_qkv: Whether the fused projection keeps each key and value head next to its query heads.
    """

    make_config: Callable[[Settings], PreTrainedConfig]
    renames: dict[str, str]
    fixed: Settings
    groups_qkv: bool = False


INTERNLM2 = Family(
    make_llama_config,
    renames={
        "tok_embeddings": "embed_tokens",
        "attention.wqkv": "self_attn.QKV",
        "attention.wo": "self_attn.o_proj",
        "feed_forward.w1": "mlp.gate_proj",
        "feed_forward.w2": "mlp.down_proj",
        "feed_forward.w3": "mlp.up_proj",
        "attention_norm": "input_layernorm",
        "ffn_norm": "post_attention_layernorm",
        "output": "lm_head",
    },
    fixed={"bias": False},
    groups_qkv=True,
)
BAICHUAN = Family(make_llama_config, renames={"W_pack": "QKV"}, fixed={"rope_scaling": None, "rope_theta": 10000})
CHATGLM = Family(
    make_glm_config,
    renames={
        "transformer.embedding.word_embeddings": "model.embed_tokens",
        "transformer.output_layer": "lm_head",
        "transformer.encoder": "model",
        "final_layernorm": "norm",
        "self_attention.query_key_value": "self_attn.QKV",
        "self_attention.dense": "self_attn.o_proj",
        "dense_h_to_4h": "gate_up_proj",
        "dense_4h_to_h": "down_proj",
    },
    fixed={
        **dict.fromkeys(("rmsnorm", "post_layer_norm", "multi_query_attention", "add_qkv_bias", "original_rope"), True),
        **dict.fromkeys(("add_bias_linear", "apply_residual_connection_post_layernorm", "quantization_bit"), False),
        "rope_ratio": 1,  # the long-context models don't agree on what it means
        "pre_seq_len": None,
    },
)
FAMILIES = {
    "InternLM2ForCausalLM": INTERNLM2,
    "BaiChuanForCausalLM": BAICHUAN,  # with a lowercase c, it's Baichuan-13B or Baichuan2, which compute differently
    "ChatGLMModel": CHATGLM,
    "ChatGLMForConditionalGeneration": CHATGLM,
}


def convert(model: str, output: Path) -> None:
    """Converts a folder or Hub model. `output` only appears once it's complete."""
    if output.exists():
        raise ConversionError(f"{output} already exists. Choose a new folder.")
    source = fetch(model, "*.json", "*.jinja", "tokenizer.model", "tokenization_chatglm.py", *COPIED_FILES)
    family, config = read_config(source)
    tokenizer = convert_tokenizer(source, family)
    ends = [token for token in ("</s>", "<|im_end|>", "<|user|>", "<|observation|>") if token in tokenizer.vocab]
    config.eos_token_id = tokenizer.convert_tokens_to_ids(ends)
    config.pad_token_id = tokenizer.pad_token_id
    output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=output.parent, prefix=".converting-") as scratch:
        target = Path(scratch, "model")
        tokenizer.save_pretrained(target)
        write_model(fetch_weights(model), family, config, target)
        for pattern in COPIED_FILES:
            for file in filter(Path.is_file, source.glob(pattern)):
                shutil.copyfile(file, target / file.name)
        target.rename(output)


def fetch(model: str, *patterns: str) -> Path:
    """Returns a model's folder, after downloading the matching files if it's on the Hub."""
    return Path(model if Path(model).is_dir() else snapshot_download(model, allow_patterns=list(patterns)))


def fetch_weights(model: str) -> list[Path]:
    """Returns the weight files, preferring safetensors."""
    for pattern in WEIGHT_FILES:
        if files := sorted(fetch(model, pattern).glob(pattern)):
            return files
    raise ConversionError("it has no weights. Copy the complete model folder.")


def read_config(source: Path) -> tuple[Family, PreTrainedConfig]:
    """Returns a model's family and new config. Refuses variants that we haven't compared with the publisher's code."""
    stored = json.loads((source / "config.json").read_bytes())
    supported = "Use an unquantized InternLM2, Baichuan-7B, chatglm2-6b or chatglm3-6b."
    architecture = (stored.get("architectures") or ["its architecture"])[0]
    if architecture not in FAMILIES:
        raise ConversionError(f"{architecture} isn't supported. {supported}")
    family = FAMILIES[architecture]
    for key, value in {"quantization_config": None, "tie_word_embeddings": False, **family.fixed}.items():
        if stored.get(key, value) != value:
            raise ConversionError(f"{key}={stored[key]} in config.json isn't supported. {supported}")
    try:
        return family, family.make_config(stored)
    except KeyError as error:
        raise ConversionError(f"config.json has no {error}. {supported}") from None


def write_model(files: list[Path], family: Family, config: PreTrainedConfig, target: Path) -> None:
    """Writes the config and the weights, which must be exactly the ones that the built-in class expects."""
    with torch.device("meta"):
        network = AutoModelForCausalLM.from_config(config)
    missing = {name: weight.shape for name, weight in network.state_dict().items()}
    weight_map = {}
    for number, file in enumerate(files, 1):
        print(f"Converting {file.name}")
        shard = f"model-{number:05}-of-{len(files):05}.safetensors"
        weights = read_weights(file, family, config)
        for name, weight in weights.items():
            if missing.pop(name, None) != weight.shape:
                raise ConversionError(f"{name} from {file.name} doesn't fit config.json. Use the original files.")
            weight_map[name] = shard
            if name == "lm_head.weight":
                config.dtype = weight.dtype
        save_file(weights, target / shard, metadata={"format": "pt"})
        shutil.copymode(target / "tokenizer.json", target / shard)  # it's created for its owner only
        weights.clear()
    if missing:
        raise ConversionError(f"it has no weights for {min(missing)}. Copy the complete model folder.")
    (target / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
    config.architectures = [type(network).__name__]
    config.save_pretrained(target)


def read_weights(file: Path, family: Family, config: PreTrainedConfig) -> dict[str, torch.Tensor]:
    """Returns one file's weights under their new names."""
    try:
        stored = torch.load(file, "cpu", weights_only=True) if file.suffix == ".bin" else load_file(file)
    except (pickle.UnpicklingError, EOFError, RuntimeError, SafetensorError):
        raise ConversionError(f"{file.name} is damaged or holds more than tensors. Use the original files.") from None
    weights = {}
    for old_name in [name for name in stored if not name.endswith(".inv_freq")]:  # RoPE comes from the config
        name = old_name
        for old, new in family.renames.items():
            name = name.replace(old, new)
        weight = stored.pop(old_name)
        sizes = [heads * config.head_dim for heads in (config.num_attention_heads, *[config.num_key_value_heads] * 2)]
        if "QKV" in name and len(weight) == sum(sizes):
            num_groups = config.num_key_value_heads if family.groups_qkv else 1
            parts = weight.unflatten(0, (num_groups, -1)).split([size // num_groups for size in sizes], dim=1)
            for projection, part in zip(("q_proj", "k_proj", "v_proj"), parts, strict=True):
                weights[name.replace("QKV", projection)] = part.flatten(0, 1).contiguous().clone()
        else:
            weights[name] = weight.contiguous()
    return weights


def convert_tokenizer(source: Path, family: Family) -> PreTrainedTokenizerFast:
    """Returns a fast tokenizer with the special tokens and chat format that the publisher's class adds."""
    stored = json.loads((source / "tokenizer_config.json").read_bytes())
    try:
        proto = ModelProto.FromString((source / "tokenizer.model").read_bytes())
    except DecodeError:
        raise ConversionError("tokenizer.model isn't a SentencePiece file. For GLM-4, use an -hf repository.") from None
    added = {int(index): token["content"] for index, token in stored.get("added_tokens_decoder", {}).items()}
    if (file := source / "added_tokens.json").exists():
        added |= {index: token for token, index in json.loads(file.read_bytes()).items()}
    template = stored.get("chat_template")
    if (file := source / "chat_template.jinja").exists():
        template = file.read_text(encoding="utf-8")
    start = ["<s>"] if stored.get("add_bos_token", True) else []
    if family is CHATGLM:
        has_roles = b"<|user|>" in (source / "tokenization_chatglm.py").read_bytes()  # the configs look the same
        added |= dict(enumerate(CHATGLM_TOKENS + (CHATGLM3_ROLES if has_roles else []), len(proto.pieces)))
        template = CHATGLM3_TEMPLATE if has_roles else CHATGLM2_TEMPLATE
        start = ["[gMASK]", "<sop>"]
    tokenizer = build_bpe(proto, added)
    if tokenizer.encode(SAMPLE).ids != SentencePieceProcessor(model_proto=proto.SerializeToString()).encode(SAMPLE):
        raise ConversionError("tokenizer.model would give different tokens after conversion. Use the original files.")
    end = ["</s>"] if stored.get("add_eos_token") else []
    ids = [(token, tokenizer.token_to_id(token)) for token in start + end]
    tokenizer.post_processor = processors.TemplateProcessing(single=[*start, "$A", *end], special_tokens=ids)
    names = {"bos_token": None if family is CHATGLM else "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template=template, pad_token="<unk>", **names)


def build_bpe(proto: ModelProto, added: dict[int, str]) -> Tokenizer:
    """Rebuilds a SentencePiece BPE model. `added` has special tokens by ID, which may replace unused pieces."""
    pieces = {index: piece for index, piece in enumerate(proto.pieces) if index not in added}
    vocab = {piece.piece: index for index, piece in pieces.items()} | {text: index for index, text in added.items()}
    scores = {piece.piece: piece.score for piece in pieces.values() if piece.type == piece.NORMAL}
    ranked = sorted(scores, key=scores.__getitem__, reverse=True)
    halves = [(text[:cut], text[cut:]) for text in ranked for cut in range(len(text) - 1, 0, -1)]
    merges = [(left, right) for left, right in halves if left in scores and right in scores]
    tokenizer = Tokenizer(models.BPE(vocab, merges, unk_token="<unk>", fuse_unk=True, byte_fallback=True))
    normalizing = [normalizers.Replace(" ", "▁")]
    decoding = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    symbols = [piece.piece for piece in pieces.values() if piece.type == piece.USER_DEFINED]
    if proto.normalizer_spec.add_dummy_prefix:
        normalizing.insert(0, normalizers.Prepend("▁"))
        decoding.append(decoders.Strip(" ", left=1))
        if symbols:  # as added tokens, they'd each be followed by another prefix
            pattern = "|".join(map(re.escape, sorted(symbols, key=len, reverse=True)))
            tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(pattern), "isolated")
            tokenizer.model.ignore_merges = True
    else:
        tokenizer.add_tokens([AddedToken(symbol, normalized=False) for symbol in symbols])
    tokenizer.normalizer = normalizers.Sequence(normalizing)
    tokenizer.decoder = decoders.Sequence(decoding)
    tokenizer.add_special_tokens(list(added.values()))
    return tokenizer


def main(argv: list[str] | None = None) -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", help="a Hub ID or a model folder")
    parser.add_argument("output", type=Path, help="a new folder for the converted model")
    args = parser.parse_args(argv)
    try:
        convert(args.model, args.output)
    except (ConversionError, HFValidationError, OSError) as error:
        raise SystemExit(f"Can't convert {args.model}: {error}") from None
    print(f"Wrote {args.output}. It doesn't need trust_remote_code.")


if __name__ == "__main__":
    main()
