"""Read and print numbers and tables."""
