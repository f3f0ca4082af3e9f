"""The HTTP API: routes, authentication, request validation and audit logging."""
