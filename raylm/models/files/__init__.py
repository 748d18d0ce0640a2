"""A model's files: finding, downloading, checking and converting them, without loading the model."""
