"""A run's data on the driver: preparing it, counting its steps, and streaming it to the workers."""
