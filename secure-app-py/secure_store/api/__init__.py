"""The HTTP API: routes, authentication, request validation and audit logging.

Read the modules in this order:

```
service.py         the node's type, and the responses that the node builds
routes.py          the route table, and the handlers for status and health
pipeline/          the steps around every handler
schemas.py         request bodies and queries
keys/              reading, writing and watching keys
credentials/       tokens and AppRoles
jwt_login/         login for CI jobs and Kubernetes pods
administration.py  policies, the audit log, promotion and key rotation
events.py          the event stream
reference/         route definitions and the OpenAPI document
```
"""
