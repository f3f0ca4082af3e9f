"""Login with a JSON Web Token (JWT), such as that of a CI job or a Kubernetes pod.

An *issuer* signs JWTs. A *mount* is a named login method that trusts one issuer. Each of a mount's
*JWT roles* states which of that issuer's JWTs may log in, and which token they get.

Read the modules in this order:

```
entries.py   the stored mounts and JWT roles
login.py     exchanging a JWT for a token
verifier.py  checking a JWT's signature and claims
keys.py      public keys and their algorithms
issuer.py    fetching an issuer's keys
registry.py  reading and changing mounts and JWT roles
```

`node/issuer_monitor.py` decides when keys are fetched.
"""
