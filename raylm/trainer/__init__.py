"""Everything that runs on a rank, in plain PyTorch. The driver's side is in training/, which this package can't import.

Start with `train_worker` in main.py. It takes a `WorkerJob` (job.py), and from there a batch passes through:

1. data.py, which picks this rank's micro-batches for each step.
2. loop.py, which calls the callbacks (callbacks/) around each step.
3. step.py, which computes the gradients and lets a strategy (strategies/) update the weights.

Besides checkpoints and other large files, everything that leaves a rank goes to the supervisor (supervisor.py).
"""
