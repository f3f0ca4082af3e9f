"""The store's dashboard, which both nodes serve at `/`.

This package holds the static files. Those that all services share are in nodekit.
deploy/monitoring.md describes what the dashboard shows.
"""
