"""Runs the application of ../app.py, and decides who may use it.

run.py starts it in uvicorn. Each request passes guard.py first, which checks its host and origin, its
token, its method and its size.
"""
