"""Calls `ray.train.report` for training/callbacks/reports.py.

Ray Train accepts only checkpoints in its own folder, and refuses to restore its state if one of them is missing. But
raylm deletes old checkpoints, and a copy would double the time and the space. So Ray Train gets a pointer: a folder
whose metadata holds the checkpoint's location. Pointers are never deleted, and Ray Train deletes nothing without
`num_to_keep`.
"""

from pathlib import Path

from raylm.storage.remote_path import AnyPath


def report_to_ray_train(metrics: dict[str, float], checkpoint: AnyPath | None) -> None:
    """Reports from a worker. The checkpoint's location goes under `checkpoint` in both the metadata and the metrics,
    because without a shared folder, the pointer exists only on rank 0's node."""
    from ray import train

    if checkpoint is None:
        train.report(metrics)
        return
    location = str(checkpoint)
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
