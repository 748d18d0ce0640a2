"""Agents and environments: multi-turn rollouts, also called conversations.

An agent is the user's code that calls the model itself. For an environment, raylm has a built-in agent loop
(environments.py). Both run in the same way, so names in this package use "agent" for both.
"""
