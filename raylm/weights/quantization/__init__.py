"""Post-training quantization to INT8 and INT4, in the format of compressed-tensors."""
