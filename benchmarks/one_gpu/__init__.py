"""Eight replicas of a decoder on one device: this package against its peers."""
