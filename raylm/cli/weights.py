"""`raylm vocab extend`, `raylm optim list` and `raylm adapter merge`."""

import dataclasses
import json
import os
from argparse import SUPPRESS, Namespace

import raylm
from raylm.cli.arguments import Commands, StoreOnce, add_command, add_group, add_settings, format_override
from raylm.cli.output import show
from raylm.errors import ConfigError
from raylm.utils.formatting import format_percent, quote_argument
from raylm.utils.garbage import freeze_imports


def add_vocabulary(commands: Commands) -> None:
    """Declares vocab extend."""
    vocabulary = add_group(commands, "vocab", "extend vocabularies")
    example = "openai-community/gpt2 corpus=papers.jsonl size=1000 output=extended"
    extend = add_command(vocabulary, "extend", _extend, "add tokens to a tokenizer and its model", example)
    extend.add_argument("--tokens-file", action="append", metavar="FILE", help="text file with `tokens`, one per line")
    add_settings(extend, "raylm.config.vocabulary:VocabularyConfig", raylm.extend_vocabulary)


def add_optimizers(commands: Commands) -> None:
    """Declares optim list."""
    optimizers = add_group(commands, "optim", "inspect optimizers")
    add_command(optimizers, "list", _list_optimizers, "list the optimizers, their state and supported strategies", "")


def add_adapters(commands: Commands) -> None:
    """Declares adapter merge."""
    adapter = add_group(commands, "adapter", "work with LoRA adapters")
    merge = add_command(
        adapter, "merge", _merge, "merge an adapter into its base model", "runs/mine/adapter --output merged"
    )
    merge.add_argument("adapter", help="adapter folder, such as RUN/adapter")
    merge.add_argument("others", nargs="*", help=SUPPRESS)
    merge.add_argument("--output", action=StoreOnce, required=True, help="folder or URI for the merged model")
    merge.add_argument("--base", action=StoreOnce, help="base model (default: from the adapter's configuration)")
    merge.add_argument("--dtype", default="auto", metavar="auto|bf16|fp16|fp32", help="data type; see export.dtype")


def _extend(options: Namespace) -> None:
    from raylm.config.data import SourceConfig
    from raylm.exporting.vocabulary.corpus import iterate_texts

    for override in options.overrides:
        name, _, value = override.partition("=")
        if name == "tokens" and os.path.isfile(value):
            raise ConfigError(
                override, "would add the file's name as a token.", f"Use --tokens-file {quote_argument(value)}."
            )
    if options.tokens_file:
        tokens = iterate_texts([SourceConfig(path=file, format="lines") for file in options.tokens_file])
        options.overrides.insert(0, format_override("tokens", list(tokens)))
    result = raylm.extend_vocabulary(options.config, options.overrides)
    if options.json:
        show(json.dumps(dataclasses.asdict(result)))
        return
    show(f"model           {result.output}")
    show(f"new tokens      {result.tokens} given, {result.learned_tokens} learned, ids from {result.first_new_id}")
    show(f"vocabulary size {result.vocab_size} (before: {result.vocab_size_before})")


def _list_optimizers(options: Namespace) -> None:
    from raylm.optim.listing import format_optimizer_table, list_optimizers

    show(json.dumps(list_optimizers()) if options.json else "\n".join(format_optimizer_table()))


@freeze_imports("torch")
def _merge(options: Namespace) -> None:
    if options.others:
        remedy = "Merge the first, and pass the result as --base for the next (docs/exports.md#combine-two-adapters)."
        raise ConfigError("raylm adapter merge", "takes one adapter.", remedy)
    result = raylm.merge_adapter(options.adapter, options.output, base=options.base, dtype=options.dtype)
    if options.json:
        show(json.dumps(dataclasses.asdict(result)))
        return
    show(f"model           {result.output} ({result.dtype})")
    show(f"base            {result.base}")
    if result.kept_ratio is not None:
        show(f"keeps           {format_percent(result.kept_ratio)} of the fine-tuning update")
