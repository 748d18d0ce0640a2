"""Training on Ray Train: SFT, preference optimization, distillation and online RL.

Start with `run_training` in run.py, which shows a whole run. From there, a batch passes through:

1. data/datasets.py and data/feeder.py, which tokenize windows of rows with Ray Data (raylm/data/streaming/pipeline.py).
2. launch/ray_train.py or launch/in_process.py, which start the worker function in worker/main.py.
3. worker/data.py, which picks this rank's micro-batches for each step.
4. worker/loop.py and step.py, which compute the gradients and let a strategy (strategies/) update the weights.
"""
