"""The HTTP and WebSocket API: routes, request and response schemas, and streams."""
