"""The HTTP API: routes, authentication, request validation and audit logging.

Read the modules in this order:

```
app.py             the order of the steps around every handler
pipeline/          those steps
routes.py          the route table, and the handlers for status and health
schemas.py         request bodies and queries
keys/              reading, writing and watching keys
credentials/       tokens, AppRoles and logins
administration.py  policies, the audit log, promotion and key rotation
reference/         route definitions and the OpenAPI document
```
"""
