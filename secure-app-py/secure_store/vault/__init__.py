"""Compatibility with Vault's KV version 2 API and with Terraform's `http` backend.

This package only translates requests. Keys, versions, policies, audit entries and replication are
those of the native API in `api/keys/operations.py`.

List each difference from Vault in coming-from-vault.md or vault-reference.md, which are in
secure-app-py/docs.
"""
