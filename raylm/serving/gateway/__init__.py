"""The gateway in front of several models or replicas: routing (ingress.py), and forwarding to a replica
(forward.py)."""
