"""The command-line interface: the `secure-store` executable and the admin commands of `main.py`."""
