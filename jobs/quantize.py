# /// script
# requires-python = ">=3.11,<3.14"
# dependencies = ["llmcompressor==0.15.0", "torchvision", "transformers==5.19.0"]
# ///
"""Quantizes an exported model for vLLM with llm-compressor (docs/exports.md#quantization).

    raylm data convert examples/tickets.csv tickets.jsonl
    uv run jobs/quantize.py runs/tickets/export runs/tickets-int4 --data tickets.jsonl

llm-compressor and vLLM need different versions of compressed-tensors, so uv runs this in an environment of its own.
Quantizing can erase a small fine-tuning update, so run the comparison that's printed at the end before you deploy.
"""

import argparse
import json
import math
import random
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import Any

import torch
import transformers
from compressed_tensors.quantization import preset_name_to_scheme
from datasets import Dataset
from jinja2 import TemplateError
from llmcompressor import oneshot
from llmcompressor.modifiers.gptq import GPTQModifier
from llmcompressor.modifiers.quantization import QuantizationModifier
from llmcompressor.utils import load_context

SCHEMES = {"int4": "W4A16", "int8": "W8A8", "fp8": "FP8_DYNAMIC"}
RECORD_FILE = "raylm_export.json"
LICENSE_FILES = ("*LICEN[SC]E*", "[Ll]icen[sc]e*", "NOTICE*", "Notice*", "COPYING*", "USE_POLICY*")
MIN_OUTPUTS = 64
"""Layers with fewer outputs, such as gates, are too narrow for vLLM's kernels."""

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("model", type=Path, help="a model's folder, such as RUN/export")
parser.add_argument("output", type=Path, help="a new folder")
parser.add_argument("--type", choices=SCHEMES, default="int4", help="default: int4")
parser.add_argument("--data", type=Path, help="calibration data from `raylm data convert`; fp8 needs none")
parser.add_argument("--max-rows", type=int, default=512, help="rows to calibrate on (default: 512)")
parser.add_argument("--max-seq-len", type=int, default=2048, help="tokens per row (default: 2048)")


def main(args: argparse.Namespace) -> None:
    if not (args.model / "config.json").is_file():
        parser.error(f"{args.model} has no config.json. Use a local model folder, such as RUN/export.")
    if args.output.parts and args.output.parts[0].endswith(":"):  # Path turns s3://bucket into a folder named s3:
        parser.error("The output can't be a URI. Use a local folder, and upload it afterward.")
    if args.output.exists():
        parser.error(f"{args.output} already exists. Choose another folder.")
    if "runtime_resources" in args.output.resolve().parts:
        parser.error(f"Ray would delete {args.output} with the job. Use an absolute path on a shared disk.")
    config = transformers.AutoConfig.from_pretrained(args.model, trust_remote_code=False)
    if hasattr(config, "quantization_config"):
        parser.error(f"{args.model} is already quantized. Use the original model.")
    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model, trust_remote_code=False)
    dataset = None if args.type == "fp8" else read_calibration_data(args, tokenizer)

    args.output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.output.parent, prefix=".quantize-") as scratch:
        model_class = getattr(transformers, config.architectures[0])
        with load_context(model_class, load_mtp=False):
            model = model_class.from_pretrained(args.model, use_safetensors=True)
        recipe = make_recipe(model, args.type)
        oneshot(model, processor=tokenizer, recipe=recipe, dataset=dataset, num_calibration_samples=len(dataset or ()))
        folder = Path(scratch) / "model"
        model.save_pretrained(folder)
        for file in folder.glob("*.safetensors"):  # they're created private, and a server may run as another user
            shutil.copymode(folder / "config.json", file)
        copy_other_files(args.model, folder)
        (folder / ".rayignore").write_text("*\n")  # too large for a later job's --working-dir
        folder.rename(args.output)

    print(f"Wrote {args.output}. Quantizing can erase a small fine-tuning update. To check, use held-out rows:")
    print(shlex.join(["raylm", "evaluate", str(args.output), "--against", str(args.model), "data=FILE"]))


def read_calibration_data(args: argparse.Namespace, tokenizer: transformers.PreTrainedTokenizerBase) -> Dataset:
    """Returns a random sample of the rows as token IDs, with the chat template and system prompt from training."""
    remedy = "--data takes JSON Lines with `messages`, `prompt` or `text`, such as `raylm data convert` writes."
    if not (args.data and args.data.is_file()):
        parser.error(f"{args.type} needs a file with calibration data. {remedy}")
    lines = [(number, line) for number, line in enumerate(args.data.read_bytes().splitlines(), 1) if line.strip()]
    if not lines:
        parser.error(f"{args.data} is empty. {remedy}")
    rows = []
    for number, line in random.Random(0).sample(lines, min(args.max_rows, len(lines))):
        try:
            input_ids = tokenize(json.loads(line), tokenizer)[: args.max_seq_len]
        except (ValueError, KeyError, TypeError, AttributeError, TemplateError) as error:
            parser.error(f"{args.data}: line {number} can't be tokenized: {error!r}. {remedy}")
        rows.append({"input_ids": input_ids, "attention_mask": [1] * len(input_ids)})
    return Dataset.from_list(rows)


def tokenize(row: dict[str, Any], tokenizer: transformers.PreTrainedTokenizerBase) -> list[int]:
    """Returns the token IDs of a conversation, a text, or a prompt with its chosen answer, if any."""
    messages = row.get("messages") or to_messages(row, "prompt", "user") + to_messages(row, "chosen", "assistant")
    if not messages:
        return tokenizer.encode(row["text"] if "text" in row else row["input"] + row["output"])
    variables = row.get("chat_template_kwargs", {})
    return tokenizer.apply_chat_template(messages, tools=row.get("tools"), return_dict=False, **variables)


def to_messages(row: dict[str, Any], key: str, role: str) -> list[dict[str, Any]]:
    value = row.get(key) or []
    return [{"role": role, "content": value}] if isinstance(value, str) else value


def make_recipe(model: transformers.PreTrainedModel, kind: str) -> GPTQModifier | QuantizationModifier:
    """Quantizes the decoder's linear layers. The output layer, routers and any vision tower stay as they are."""
    layers = {name: module for name, module in model.named_modules() if isinstance(module, torch.nn.Linear)}
    in_decoder = set(model.get_decoder().modules())
    ignore = [
        name
        for name, layer in layers.items()
        if layer not in in_decoder or layer.out_features < MIN_OUTPUTS or name.endswith((".gate", ".router"))
    ]
    widths = [layer.in_features for name, layer in layers.items() if name not in ignore]
    if not widths:
        parser.error(f"{model.name_or_path} has no linear layers to quantize. Serve it as it is.")
    scheme = preset_name_to_scheme(SCHEMES[kind], ["Linear"])
    if kind == "int4":  # a group must divide every layer's width, such as SmolLM2's 576, and vLLM needs at least 32
        scheme.weights.group_size = max(32, math.gcd(128, *widths))
    modifier = QuantizationModifier if kind == "fp8" else GPTQModifier
    return modifier(config_groups={"group_0": scheme}, ignore=ignore)


def copy_other_files(source: Path, target: Path) -> None:
    """Copies the tokenizer, image processor and license, and the record of the run that trained the model."""
    for pattern in ("*.json", "**/*.jinja", "*.model", "*.txt", *LICENSE_FILES):
        for file in source.glob(pattern):
            copy = target / file.relative_to(source)
            # Outside the Hub's cache, a link in a cloned model could point to a private file.
            is_own_file = file.is_file() and (not file.is_symlink() or "blobs" in file.resolve().parts)
            if is_own_file and not copy.exists() and not file.name.endswith(".index.json"):
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, copy)
    if (file := target / RECORD_FILE).is_file():
        record = json.loads(file.read_text())
        file.write_text(json.dumps({**record, "kept_ratio": None, "dtype_ratios": {}}))  # they describe the source


if __name__ == "__main__":
    main(parser.parse_args())
