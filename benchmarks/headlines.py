"""The comparisons at the top of docs/benchmarks.md. Not a benchmark: measure.py writes the page from this table."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, kw_only=True)
class Headline:
    """A comparison of two sides, whose numbers a script prints as `{"rounds": {quantity: {side: [one per round]}}}`.

    Attributes:
        workload: The model's size and the kind of data.
        measured: What else a reader needs to know about the setup.
        depends_on_cpu: Whether the difference would be gone on a GPU. It follows from the code of both sides, as
            `reason` explains, and is not measured.
    """

    title: str
    workload: str
    script: str
    quantity: str
    better: Literal["higher", "lower"]
    ours: str = "raylm"
    other: str
    measured: str
    depends_on_cpu: Literal["yes", "partly", "no"]
    reason: str


HEADLINES = (
    Headline(
        title="LoRA, from command to model",
        workload="SmolLM2-135M, short Alpaca rows with a third shared",
        script="whole_command",
        quantity="CPU seconds, short rows",
        better="lower",
        other="LMFlow",
        measured="Both start, take 13 packed steps and save a merged model. Short rows favor raylm: the details add "
        "rows of all lengths, LISA, LLaMA-Factory, and the slower start through Ray Train.",
        depends_on_cpu="partly",
        reason="raylm computes the shared system prompt once per pass on any device. Its steps were also a tenth "
        "faster on equally many tokens, for a reason that we haven't isolated. But a GPU run always starts "
        "Ray Train, which would outweigh that gain in a run this short.",
    ),
    Headline(
        title="LoRA memory",
        workload="SmolLM2-135M, Alpaca rows of all lengths",
        script="lora_memory",
        quantity="peak memory, MiB",
        better="lower",
        other="LMFlow",
        measured="This is the whole command's peak resident memory. LMFlow's number is its stored median from the "
        "comparison above, so these sides don't alternate, and the CPU seconds in the details are from different days.",
        depends_on_cpu="partly",
        reason="raylm keeps rows whole, so its largest pass has 890 tokens to LMFlow's 641. On any device, it holds "
        "one copy of the logits, and its LoRA layers make fewer temporary tensors. That matters more on a CPU, where "
        "freed tensors leave gaps in the heap.",
    ),
    Headline(
        title="Training steps",
        workload="SmolLM2-135M with LoRA, Alpaca rows of all lengths",
        script="training_steps",
        quantity="seconds, lora-alpaca",
        better="lower",
        other="the fastest peer",
        measured="`raylm train` takes turns with TRL's defaults, TRL at its fastest settings, and LMFlow's loop of "
        "Transformers and PEFT on packed rows. The details add LISA, other datasets, Granite 350M, fp32, and Qwen "
        "3.5's architecture with random weights. They also say where a peer's result isn't exact: LMFlow's packed rows "
        "attend to each other, for example.",
        depends_on_cpu="partly",
        reason="On any device, raylm computes a shared prefix once per forward pass, so the computed token counts "
        "carry over to GPUs, though less is shared with fewer rows per worker. Much of the remaining lead doesn't. On "
        "a CPU, the peers run the output layer on tokens without a loss, and compute attention across packed rows. On "
        "a GPU, TRL skips both, as raylm does everywhere, and has a fused loss.",
    ),
    Headline(
        title="Default training steps",
        workload="SmolLM2-135M with LoRA, Alpaca rows of all lengths",
        script="training_steps",
        quantity="seconds, lora-alpaca",
        better="lower",
        other="TRL's defaults",
        measured="These are the same steps, against TRL without any tuning.",
        depends_on_cpu="partly",
        reason="On any device, TRL's defaults pad each batch, recompute activations, and convert fp32 weights in every "
        "pass.",
    ),
    Headline(
        title="DPO",
        workload="45M Llama, real preference pairs",
        script="alignment_vs_trl",
        quantity="pairs/s",
        better="higher",
        other="TRL",
        measured="Both train on the same pairs of different lengths, four per step. They keep freed memory, as PyTorch "
        "does on a GPU, so TRL doesn't lose time to allocation.",
        depends_on_cpu="partly",
        reason="TRL pads the shorter completion and computes each prompt twice on any device. On a CPU, it also "
        "runs the output layer on prompts and padding, and this layer is more than half of this model.",
    ),
    Headline(
        title="GRPO",
        workload="SmolLM2-135M, short prompts and completions",
        script="grpo_vs_trl",
        quantity="CPU seconds per step",
        better="lower",
        other="TRL",
        measured="In a step, SmolLM2-135M generates 8 completions of up to 24 tokens for each of 8 prompts, and a LoRA "
        "adapter is trained on them.",
        depends_on_cpu="partly",
        reason="raylm generates with vLLM, and TRL with Transformers here, but on a GPU it can use vLLM too. On a "
        "CPU, TRL also runs the output layer on prompts. On any device, its training computes a prompt once per "
        "completion, and raylm's shares it.",
    ),
    Headline(
        title="ZeRO-3 step",
        workload="SmolLM2-135M on two workers, 256 tokens each",
        script="zero_vs_stock",
        quantity="seconds per step",
        better="lower",
        other="stock",
        measured="The other side is DeepSpeed as Transformers' Trainer sets it up, but with raylm's bucket size. "
        "Both train all weights in fp32, with AdamW and gradient checkpointing.",
        depends_on_cpu="partly",
        reason="Gloo's collectives don't overlap with compute as NCCL's do. On a GPU, stock DeepSpeed would run in "
        "bf16 mode, while raylm keeps fp32 weights under autocast, which this doesn't measure.",
    ),
    Headline(
        title="LISA memory",
        workload="SmolLM2-135M, GSM8K",
        script="lisa_memory",
        quantity="MiB of weights, gradients and optimizer state",
        better="lower",
        ours="LISA",
        other="full fine-tuning",
        measured="raylm trains SmolLM2-135M with AdamW, either 2 of its 30 blocks and the embedding at a time, or all "
        "weights.",
        depends_on_cpu="no",
        reason="Frozen blocks have no gradients and no optimizer state on any device. Activations are not counted.",
    ),
    Headline(
        title="LoRA sweep",
        workload="SmolLM2-135M, short Alpaca rows with a quarter shared",
        script="sweep_vs_transformers",
        quantity="CPU seconds",
        better="lower",
        other="Transformers",
        measured="The other side is `Trainer.hyperparameter_search` with Optuna. Both start, try six learning rates "
        "with 20 steps and four validations each, and save the best model, merged. The details add a LISA sweep's "
        "checkpoints, and how long training waits for them.",
        depends_on_cpu="partly",
        reason="On any device, raylm starts Ray and checks the model first, which matters less in longer trials. Its "
        "steps compute the shared system prompt once, have no padding, and skip the output layer on prompts. That "
        "saves time only if the device is fully used, and batches this small don't fill a GPU.",
    ),
    Headline(
        title="Multiple-choice evaluation",
        workload="SmolLM2-135M, ARC-Easy",
        script="evaluation",
        quantity="questions/s",
        better="higher",
        other="lm-eval",
        measured="Both score 60 ARC-Easy questions with SmolLM2-135M, lm-evaluation-harness at the "
        "fastest of three batch sizes.",
        depends_on_cpu="partly",
        reason="On any device, raylm computes a question once for all its choices, without padding, and logits only "
        "for the choices. That saves time only if the device is fully used, and short questions with a small model "
        "do not fill a GPU.",
    ),
    Headline(
        title="Tokenizing",
        workload="SmolLM2's tokenizer, Alpaca and GSM8K",
        script="tokenizing",
        quantity="tokens/s",
        better="higher",
        other="datasets.map",
        measured="Both turn 30,000 chats into tokens and loss masks with two running processes, and raylm also parses "
        "the file and writes its cache. The details add long chats and Qwen 3's template, on one thread.",
        depends_on_cpu="no",
        reason="The lead comes from `fastokens`, which Transformers can be patched to use too, though it lacks the "
        "offsets that `apply_chat_template` needs for masks. A machine with GPUs also tokenizes on its CPUs.",
    ),
    Headline(
        title="Serving",
        workload="SmolLM2-135M, short prompts and 64-token replies",
        script="serve_overhead",
        quantity="tokens/s, smollm2, 16 streams",
        better="higher",
        other="vLLM",
        measured="`raylm serve`, with an API key and its access log, and vLLM's own server stream chat completions. "
        "The details add latencies, the gateway, and a model so small that the front end is the limit, as it can be "
        "with a fast GPU.",
        depends_on_cpu="partly",
        reason="Both have the same engine. raylm adds a proxy and admission control, but sends fewer, longer chunks "
        "under load. Here they share the cores with the model and the client. raylm's smaller cache blocks bring the "
        "first token sooner, and vLLM's server has that option too (`--block-size 32`).",
    ),
    Headline(
        title="Server startup",
        workload="SmolLM2-135M",
        script="serve_startup",
        quantity="seconds to start",
        better="lower",
        other="vLLM",
        measured="The time runs from the command until the same servers list SmolLM2-135M as their model.",
        depends_on_cpu="no",
        reason="raylm starts Ray and Ray Serve before the engine on any device. The ratio is smaller if the model "
        "takes longer to load.",
    ),
    Headline(
        title="Speculative decoding",
        workload="SmolLM2-1.7B with a 135M draft, Alpaca chats",
        script="speculation",
        quantity="tokens/s, 1 at once",
        better="higher",
        ours="speculation",
        other="plain serving",
        measured="raylm serves [the example config](../serve/speculative.yaml) with its untuned draft model and then "
        "without it, so these sides don't alternate. Replies are greedy, and end after 40 tokens at most. The details "
        "add four and eight requests at once, where raylm drafts fewer tokens on a CPU.",
        depends_on_cpu="partly",
        reason="The acceptance rate carries over to GPUs, but the cost of drafting and verifying doesn't.",
    ),
    Headline(
        title="Suffix decoding",
        workload="Granite 4.0 350M tuned on Snips, unseen requests",
        script="speculation_fine_tune",
        quantity="tokens/s, 1 at once",
        better="higher",
        ours="suffix",
        other="plain serving",
        measured="The servers run one after the other, and answer 40 other requests first. The details add `ngram`.",
        depends_on_cpu="partly",
        reason="The acceptance rate carries over to GPUs, but the cost of verifying doesn't.",
    ),
)
