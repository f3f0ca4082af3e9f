"""The processes and files of the rehearsed installation.

The current `init` creates each cluster's certificates, secrets and first token. The nodes start on
empty disks, with flags that the last release also accepts. Except in the store, the nodes of a
cluster share one tokens file and one CA file.
"""
