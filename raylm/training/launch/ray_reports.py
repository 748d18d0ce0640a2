"""Calls `ray.train.report` for training/callbacks/reports.py.

Ray Train accepts only checkpoints in its own folder, and refuses to restore its state if one of them is missing. But
raylm deletes old checkpoints, and a copy would double the time and the space. So Ray Train gets a pointer: a folder
whose metadata have the location of the checkpoint. Pointers are never deleted, and Ray Train deletes nothing without
`num_to_keep`.
"""

from pathlib import Path

from raylm.runs.run_dir import RunDir
from raylm.utils.filesystem import format_path, join_url


def report_to_ray_train(run: RunDir, metrics: dict[str, float], checkpoint: Path | None) -> None:
    """Reports from a worker. The location of a checkpoint is `checkpoint` in its metadata and in the metrics, because
    without a shared folder the pointer exists only on the node of rank 0."""
    from ray import train

    if checkpoint is None:
        train.report(metrics)
        return
    location = str(checkpoint)
    if run.uri:
        location = format_path(join_url(join_url(run.uri, run.checkpoints.name), checkpoint.name))
    folder = Path(train.get_context().get_storage().experiment_fs_path, checkpoint.name)
    folder.mkdir(parents=True, exist_ok=True)
    pointer = train.Checkpoint.from_directory(folder)
    pointer.set_metadata({"checkpoint": location})
    train.report(
        {**metrics, "checkpoint": location},
        pointer,
        checkpoint_upload_mode=train.CheckpointUploadMode.NO_UPLOAD,
        delete_local_checkpoint_after_upload=False,
    )
