"""The functions that `raylm` exports. They import heavy packages only after the configuration is valid."""
