"""The steps that every request passes before and after its handler. `api/app.py` orders them.

Read the modules in this order:

```
request.py        the context and the response of a handler
access.py         authentication, authorization and the audit entry
availability.py   admission while the node's data is missing or may be outdated
forwarding.py     passing a request from the replica to the primary
error_mapping.py  the response for each exception
```
"""
