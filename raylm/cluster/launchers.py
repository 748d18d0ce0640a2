"""Refuses launchers that start one process per GPU. Each process would repeat the whole command, and Ray's workers
would inherit torchrun's variables and hang in its rendezvous."""

import os

from raylm.errors import ClusterError

_LAUNCHERS = {
    "accelerate launch": "ACCELERATE_DYNAMO_USE_FULLGRAPH",  # first, because it may use one of the others
    "deepspeed": "CROSS_RANK",
    "torchrun": "TORCHELASTIC_RUN_ID",
}
"""A variable that each launcher sets. RANK and WORLD_SIZE won't do, since some platforms always set them."""


def check_launcher() -> None:
    """Raises ClusterError if a distributed launcher started this process, or if it's one of several `srun` tasks."""
    if "RAY_RAYLET_PID" in os.environ:  # Ray jobs and workers inherit the variables of whatever started their node
        return
    problem = "raylm starts its own workers, so it must run only once."
    for launcher, variable in _LAUNCHERS.items():
        if variable in os.environ:
            raise ClusterError(launcher, problem, f"Run it without {launcher}, and set num_workers to choose how many.")
    is_interactive = "SLURM_PTY_PORT" in os.environ  # with `srun --pty`, only one task has the terminal
    if os.environ.get("SLURM_STEP_NUM_TASKS", "1") != "1" and not is_interactive:
        raise ClusterError(
            "srun",
            problem,
            "Use --ntasks=1, or a template from docs/cluster.md#slurm. If your tasks run different commands, unset "
            "SLURM_STEP_NUM_TASKS in each.",
        )
