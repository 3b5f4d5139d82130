"""Both ways into a trainer, in the published trainers: `make trainers`."""
