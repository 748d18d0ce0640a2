"""Creates a tiny, randomly initialized vision-language model and a toy dataset for examples/vision/sft.yaml.

`python examples/vision/tiny.py` writes both to runs/vision. Each example shows a solid color, a box on the left or
right, or two images in different colors. You don't need this script for a real model; just change sft.yaml's paths.
"""

import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

COLORS = {
    "red": (220, 20, 20),
    "green": (20, 200, 20),
    "blue": (20, 20, 220),
    "yellow": (230, 230, 20),
    "black": (10, 10, 10),
    "white": (245, 245, 245),
}
SIDE = 32
"""Width and height of the model's input images, in pixels."""
CONTROL_TOKENS = ("<|endoftext|>", "<|im_start|>", "<|im_end|>", "<image>", "<fake_token_around_image>", "<global-img>")
CONTROL_TOKENS += ("<end_of_utterance>",)
TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n"
    "{% for part in message['content'] %}"
    "{% if part['type'] == 'image' %}<image>{% else %}{{ part['text'] }}{% endif %}{% endfor %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def draw_question(rng: random.Random) -> tuple[list[Any], str, str]:
    """Returns pictures, a question about them, and its answer."""
    from PIL import Image

    def picture(color: str) -> Any:
        return Image.new("RGB", (rng.randint(24, 96), rng.randint(24, 96)), COLORS[color])

    first, second = rng.sample(sorted(COLORS), 2)
    kind = rng.randrange(3)
    if kind == 0:
        return [picture(first)], "What color is this?", first
    if kind == 1:
        return [picture(first), picture(second)], "What color is the second picture?", second
    image = picture("white")
    side = rng.choice(["left", "right"])
    width, height = image.size
    start = 0 if side == "left" else width // 2
    image.paste(COLORS[rng.choice(["red", "green", "blue", "black"])], (start, 0, start + width // 2, height))
    return [image], "Where is the box?", side


def write_data(folder: Path, count: int, seed: int = 0) -> Path:
    """Writes the images and a question file in LLaMA-Factory's format. Returns the question file's path."""
    rng = random.Random(seed)
    (folder / "pictures").mkdir(parents=True, exist_ok=True)

    def rows() -> Iterator[str]:
        for number in range(count):
            images, question, answer = draw_question(rng)
            names = [f"pictures/{seed}-{number}-{place}.png" for place in range(len(images))]
            for image, name in zip(images, names, strict=True):
                image.save(folder / name)
            user = {"role": "user", "content": "<image>" * len(images) + question}
            yield json.dumps({"messages": [user, {"role": "assistant", "content": answer}], "images": names}) + "\n"

    path = folder / f"questions-{seed}.jsonl"
    path.write_text("".join(rows()))
    return path


def build_tokenizer(*control_tokens: str, **named: str) -> Any:
    """Returns a byte-level BPE tokenizer.

    Args:
        control_tokens: In addition to CONTROL_TOKENS.
        named: Tokens that a processor looks up, such as `image_token`.
    """
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    texts = [f"What color is this? {color} Where is the box? the second picture left right" for color in COLORS]
    trainer = trainers.BpeTrainer(
        vocab_size=400,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        special_tokens=[*CONTROL_TOKENS, *control_tokens],
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts * 4, trainer)
    options = {"extra_special_tokens": named} if named else {}
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, eos_token="<|im_end|>", pad_token="<|endoftext|>", **options
    )


def build_model(folder: Path) -> Path:
    """Writes an Idefics3 model (SmolVLM's architecture) with 150,000 random weights."""
    import torch
    from transformers import (
        Idefics3Config,
        Idefics3ForConditionalGeneration,
        Idefics3ImageProcessorPil,
        Idefics3Processor,
    )

    tokenizer = build_tokenizer()
    text = {
        "model_type": "llama",
        "vocab_size": len(tokenizer),
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "max_position_embeddings": 1024,
        "bos_token_id": None,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": tokenizer.pad_token_id,
        "initializer_range": 0.05,
    }
    vision = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = Idefics3Config(
        text_config=text,
        vision_config={**vision, "image_size": SIDE, "patch_size": 8},
        scale_factor=2,
        image_token_id=tokenizer.convert_tokens_to_ids("<image>"),
        pad_token_id=tokenizer.pad_token_id,
    )
    images = Idefics3ImageProcessorPil(
        do_image_splitting=False, size={"longest_edge": SIDE}, max_image_size={"longest_edge": SIDE}
    )
    torch.manual_seed(0)
    Idefics3ForConditionalGeneration(config).save_pretrained(folder)
    Idefics3Processor(images, tokenizer, image_seq_len=4, chat_template=TEMPLATE).save_pretrained(folder)
    return folder


if __name__ == "__main__":
    target = Path(sys.argv[1] if len(sys.argv) > 1 else "runs/vision")
    build_model(target / "model")
    write_data(target, 1500)
    write_data(target, 60, seed=1)
    print(f"wrote {target}/model and {target}/questions-0.jsonl")
