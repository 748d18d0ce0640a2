"""Parses the rows of each dataset format."""
