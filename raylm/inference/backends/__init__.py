"""Text generation behind one protocol, with a backend each for Transformers, vLLM and OpenAI-compatible servers."""
