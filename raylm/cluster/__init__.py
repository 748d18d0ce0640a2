"""The Ray cluster: connecting to it, placing processes on its nodes, and running as a Ray job."""
