"""The gateway routes requests among several models or replicas (ingress.py) and forwards them (forward.py)."""
