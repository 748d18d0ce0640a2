"""Owns the shape of everything that raylm stores, so that it opens in every later release.

changes.py lists how the files have changed, and reader.py applies that list as it reads them.
"""
