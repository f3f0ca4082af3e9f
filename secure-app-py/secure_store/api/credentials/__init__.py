"""The handlers and operations for tokens and logins, which the Vault API also uses.

Read the modules in this order:

```
token_lifecycle.py   creating, renewing and revoking tokens
tokens.py            the native token routes
static_tokens.py     where a static token remains valid after a revocation
adoption.py          moving credentials to another static token
login_methods.py     what AppRoles and JWT roles have in common
approle_registry.py  changing AppRoles and secret IDs
login.py             exchanging a secret ID for a token
approles.py          the native routes for AppRoles and login
jwt_registry.py      changing mounts and JWT roles
jwt_login.py         exchanging a JWT for a token
jwt_verifier.py      checking a JWT's signature and claims
```
"""
