"""Agents and environments: rollouts of several turns."""
