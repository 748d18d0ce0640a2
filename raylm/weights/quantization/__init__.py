"""Post-training quantization to FP8, INT8 and INT4, in the format of compressed-tensors."""
