"""Run directories with chosen metrics, written by raylm's own writers."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.runs.metrics import EventsWriter, MetricsWriter
from raylm.runs.run_dir import CONFIG_FILE, MARKER


def write_run(
    path: Path, losses: Iterable[float], settings: Mapping[str, object] = {}, *, last_phase: str = "done"
) -> Path:
    """Writes a run of 100 planned steps that has logged these losses."""
    path.mkdir(parents=True)
    (path / MARKER).touch()
    config = load_config(TrainConfig, {"model.path": "org/base", "data.train": "rows.jsonl", **settings})
    (path / CONFIG_FILE).write_text(dump_yaml(config))
    events = EventsWriter(path)
    events.write("training", step=0, num_steps=100)
    metrics = MetricsWriter(path, start_step=0)
    for step, loss in enumerate(losses, 1):
        metrics.write(step, {"train/loss": loss, "train/step_s": 2.0})
    metrics.close()
    events.write(last_phase)
    return path
