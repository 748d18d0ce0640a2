"""`make bench-gpu`: what raylm's commands do on one GPU, beside other tools. See __main__.py."""
