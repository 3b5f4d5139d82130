"""Read and extend the states and files that released versions stored."""
