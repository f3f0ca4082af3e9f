"""The files that `init` writes for each machine of a new cluster."""
