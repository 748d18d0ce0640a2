"""Training on Ray Train: SFT, preference optimization, distillation and online RL.

The files at the top run in the driver, except step.py and the export. `raylm.train` calls run.py, which uses them in
this order:

1. resolve.py and checks.py resolve the configuration and check it, before Ray starts.
2. start.py locks the run directory, finds the checkpoint (resume.py) and tokenizes the data (datasets.py).
3. launch/ starts the workers, and gives each a WorkerJob (job.py).
4. In a worker, worker/loop.py takes the steps (step.py) with a strategy (strategies/) and calls the callbacks/.
5. After the workers have ended, export.py writes the model of a checkpoint. launch/export_task.py decides where.

replay.py (`raylm replay`) starts runs in the same way.
"""
