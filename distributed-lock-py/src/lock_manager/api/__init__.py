"""The HTTP API, which validates requests and renders responses."""
