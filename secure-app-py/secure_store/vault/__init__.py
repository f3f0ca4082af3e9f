"""Compatibility with Vault's KV version 2 API and with Terraform's `http` backend.

This package only translates requests. Keys, versions, policies, audit entries and replication are
those of the native API in `api/keys/operations.py`.
"""
