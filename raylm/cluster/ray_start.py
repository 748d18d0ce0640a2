"""Runs `ray start` without its requests to the clouds' metadata services: python -m raylm.cluster.ray_start --head"""

from raylm.cluster.ray_internals import run_ray_start, skip_cloud_detection

if __name__ == "__main__":
    with skip_cloud_detection():
        run_ray_start()
