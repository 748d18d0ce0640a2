"""One user's conversation with a model, for `raylm chat` and `raylm.chat`.

Ray Serve and vLLM take minutes to start, which one user never wins back. So session.py runs the model in this process
with Transformers where it can (weights.py loads it, local.py generates), and otherwise uses a server (remote.py).
"""
