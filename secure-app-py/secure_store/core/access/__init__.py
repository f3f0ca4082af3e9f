"""Access control: which principal a token stands for, and what that principal may do.

Read the modules in this order:

```
policy.py           rules over key patterns, with default deny
tokens.py           tokens and their principals
token_changes.py    the stored form of a token
lineage.py          the static tokens from which a credential descends
privilege_check.py  whether some roles allow more than others
policy_review.py    warnings about a change of policy
watch_scope.py      the rules that apply to a watch
claims.py           whether a JWT has the claims that a login requires
token_quotas.py     limits on the number of tokens
limiter.py          limits on the rate of invalid tokens
```
"""
