"""When vLLM can't load a model, the error travels from the generation stage to the caller as one line."""

from pathlib import Path

import pytest

from raylm.engines.vllm_engine import make_engine_environment
from tests.support.vllm_programs import VllmPrograms

PROGRAM = """
import shutil
import sys
from pathlib import Path

import pytest

import raylm
from raylm.errors import ConfigError, ModelError
from raylm.inference import batches, job
from raylm.inference.stage import decode_batches, encode_batches

def run_stage_without_ray(job, *_):
    plan = job.plan_stage(False)
    yield from decode_batches(plan.stage(*plan.arguments)(encode_batches([{}])))

job._compute_on_ray_data = run_stage_without_ray
batches.MAX_LOCAL_ROWS = 0
config = {"model": sys.argv[1], "output": sys.argv[2], "prompts": ["hello"] * 65, "max_tokens": 4, "overwrite": True}
with pytest.raises(ModelError, match="vLLM cannot load it: .*max_model_len") as caught:
    raylm.generate({**config, "max_model_len": 100_000, "engine": {"hf_overrides": {}}})
assert len(str(caught.value).splitlines()) == 1
newer = Path(shutil.copytree(sys.argv[1], sys.argv[2] + ".model"), "config.json")
newer.write_text(newer.read_text().replace('"llama"', '"qwen9"'))
with pytest.raises(ModelError, match="type qwen9, .*make setup-newest"):
    raylm.generate({**config, "model": str(newer.parent)})
batches.MAX_LOCAL_ROWS = 100  # from a child process
with pytest.raises(ConfigError, match="Did you mean max_num_seqs"):
    raylm.generate({**config, "engine": {"max_num_sequences": 8}})
"""


@pytest.mark.slow
def test_load_errors_keep_their_type_and_reason(vllm: VllmPrograms, asked_model_dir: Path, tmp_path: Path) -> None:
    variables = make_engine_environment(1.0, {}, use_gpu=False)
    vllm.run(PROGRAM, tmp_path, str(asked_model_dir), str(tmp_path / "out.jsonl"), **variables)
