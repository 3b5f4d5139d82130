"""GPT-2 over slow links, next to PyTorch: ``python -m benchmarks.network.gpt2``."""
