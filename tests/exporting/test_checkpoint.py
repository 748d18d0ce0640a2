"""Which step a run exports when none is named."""

from pathlib import Path

import pytest

from raylm.exporting.checkpoint import find_step_to_keep
from raylm.models.files.export_record import ExportRecord
from raylm.runs.checkpoints.layout import META_FILE, format_checkpoint_name
from raylm.runs.run_dir import RunDir


@pytest.mark.parametrize("folder", ["export", "adapter"])
@pytest.mark.parametrize(("newest_step", "kept"), [(90, 9), (91, None)])
def test_the_exported_step_is_kept_unless_training_went_on(
    tmp_path: Path, folder: str, newest_step: int, kept: int | None
) -> None:
    checkpoint = tmp_path / "checkpoints" / format_checkpoint_name(newest_step)
    checkpoint.mkdir(parents=True)
    (checkpoint / META_FILE).write_text('{"files": {}}')
    assert find_step_to_keep(RunDir(tmp_path)) is None
    (tmp_path / folder).mkdir()
    ExportRecord(step=9, last_step=90).write(tmp_path / folder)
    assert find_step_to_keep(RunDir(tmp_path)) == kept
