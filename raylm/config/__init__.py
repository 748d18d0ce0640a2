"""Typed, validated configuration, with one module per command or section. None of them imports a heavy library."""
