"""The stored AppRoles and JWT roles, and the background work on them.

The handlers in `api/credentials/` change these entries, and perform the logins.

An *issuer* signs JSON Web Tokens (JWTs), such as that of a CI job or a Kubernetes pod. A *mount* is
a named login method that trusts one issuer. Each of a mount's *JWT roles* states which of that
issuer's JWTs may log in, and which token they get.

Read the modules in this order:

```
token_settings.py    the properties of a new token
approle_entries.py   the stored AppRoles and secret IDs
jwt_entries.py       the stored mounts and JWT roles
issuer_keys.py       public keys and their algorithms
issuer.py            fetching an issuer's keys
issuer_monitor.py    when those keys are fetched
role_monitor.py      warnings about undefined and overridden roles
affected_entries.py  the entries that an adoption changes
upgrade.py           adding static IDs to old credentials
```
"""
