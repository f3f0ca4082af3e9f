"""The HTTP API: routes, schemas, in-flight requests and reporting."""
