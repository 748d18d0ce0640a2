"""Cuts files into pieces and windows, and tokenizes them with Ray Data."""
