"""Post-training quantization to FP8, INT8 and INT4, in compressed-tensors format."""
