"""`raylm plan`: estimates of the steps, time and memory of a training run, without starting it."""
