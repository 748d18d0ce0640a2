"""The driver's side of training: it checks and plans a run, feeds it data and launches the ranks (trainer/).

Start with `run_training` in run.py, which shows a whole run. Before a batch reaches a rank, it passes through:

1. data/datasets.py and data/feeder.py, which tokenize windows of rows with Ray Data (raylm/data/streaming/pipeline.py).
2. launch/ray_train.py or launch/in_process.py, which start the worker function in raylm/trainer/main.py.
"""
