"""Generated adapters, reference outputs, and a fake engine that counts loaded adapters."""

import asyncio
import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from anyio.from_thread import BlockingPortal, start_blocking_portal

from raylm.models.lora.base_model import sample_base
from raylm.models.lora.files import read_linear_shapes
from raylm.serving.lora.pool import AdapterPool
from raylm.serving.lora.store import AdapterStore

LINEAR = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")


def build_adapter(folder: Path, model: Path, *, seed: int, scale: float = 0.3, **options: Any) -> Path:
    """Writes a PEFT adapter with random matrices that are large enough to change the completions."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(seed)
    settings: dict[str, Any] = {"r": 4, "lora_alpha": 8, "target_modules": list(LINEAR), **options}
    base = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    adapted = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", **settings))
    with torch.no_grad():
        for name, parameter in adapted.named_parameters():
            if "lora_B" in name:
                parameter.normal_(std=scale)
    adapted.save_pretrained(folder)
    AutoTokenizer.from_pretrained(model).save_pretrained(folder)
    return folder


def merged_model(model: Path, adapter: Path | None) -> Any:
    """Returns the base model in fp32, merged with an adapter. The server must give the same completions."""
    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    base = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    return PeftModel.from_pretrained(base, str(adapter)).merge_and_unload().eval() if adapter else base.eval()


def greedy(model: Any, prompt: list[int], count: int) -> tuple[list[int], list[float]]:
    """Returns the most likely tokens in sequence, with their log-probabilities in nats."""
    import torch

    ids: list[int] = []
    logprobs: list[float] = []
    cache = None
    step = list(prompt)
    with torch.no_grad():
        for _ in range(count):
            output = model(torch.tensor([step]), past_key_values=cache, use_cache=True)
            row = torch.log_softmax(output.logits[0, -1].double(), dim=-1)
            cache = output.past_key_values
            step = [int(row.argmax())]
            ids += step
            logprobs.append(float(row.max()))
    return ids, logprobs


def is_greedy(model: Any, prompt: list[int], answer: list[int]) -> bool:
    """Returns whether each token of a completion is the most likely one, up to rounding. Needs one forward pass."""
    import torch

    with torch.no_grad():
        logits = model(torch.tensor([[*prompt, *answer]])).logits[0, len(prompt) - 1 : -1]
    taken = logits.gather(1, torch.tensor(answer)[:, None])[:, 0]
    return bool((logits.max(dim=1).values - taken).max() < 1e-3)


def replace_adapter(folder: Path, source: Path) -> None:
    """Replaces the files of an adapter by renaming a folder."""
    fresh = folder.with_name(f".{folder.name}.new")
    shutil.copytree(source, fresh)
    former = folder.with_name(f".{folder.name}.old")
    folder.rename(former)
    fresh.rename(folder)
    shutil.rmtree(former)


class CountingEngine:
    """The methods of AsyncLLM that `AdapterPool` uses, without weights."""

    def __init__(self) -> None:
        self.loads: list[tuple[str, int]] = []
        self.removed_ids: list[int] = []

    async def add_lora(self, request: Any) -> None:
        assert Path(request.lora_path, "adapter_model.safetensors").is_file()
        self.loads.append((request.lora_name, request.lora_int_id))

    async def remove_lora(self, engine_id: int) -> None:
        self.removed_ids.append(engine_id)


def pool_of(
    root: Path | str, tmp_path: Path, model: Path, *, max_adapters: int = 32, fresh_s: float = 0.0
) -> tuple[AdapterPool, CountingEngine]:
    engine = CountingEngine()
    adapters = AdapterStore(str(root))
    adapters.cache_ttl_s = fresh_s
    limits: dict[str, Any] = {"linear": read_linear_shapes(str(model)), "max_rank": 16, "max_adapters": max_adapters}
    return AdapterPool(adapters, engine, tmp_path / "copies", base=sample_base(str(model)), **limits), engine


async def request_adapter(pool: AdapterPool, name: str) -> Any:
    """Returns the LoRARequest for a request that ends at once."""
    async with pool.use(name) as adapter:
        return adapter


def load_adapter(pool: AdapterPool, name: str) -> Any:
    """Returns an adapter's first version. The pool stops checking it, because the event loop ends."""
    return asyncio.run(request_adapter(pool, name))


class RunningPool:
    """A pool whose checks go on in another thread, as they do between a server's requests."""

    def __init__(self, pool: AdapterPool, portal: BlockingPortal) -> None:
        self._pool = pool
        self._portal = portal

    def get(self, name: str) -> Any:
        """Returns the LoRARequest for a request that ends at once."""
        return self._portal.call(request_adapter, self._pool, name)

    def use(self, name: str) -> AbstractContextManager[Any]:
        """Yields the LoRARequest for a request that lasts as long as the block."""
        return self._portal.wrap_async_context_manager(self._pool.use(name))


@contextmanager
def run_pool(pool: AdapterPool) -> Iterator[RunningPool]:
    with start_blocking_portal() as portal:
        try:
            yield RunningPool(pool, portal)
        finally:
            portal.call(pool.close)


def edit_config(**changes: Any) -> Callable[[Path], None]:
    def edit(folder: Path) -> None:
        file = folder / "adapter_config.json"
        file.write_text(json.dumps({**json.loads(file.read_text()), **changes}))

    return edit


def only_pickle(folder: Path) -> None:
    (folder / "adapter_model.safetensors").rename(folder / "adapter_model.bin")
