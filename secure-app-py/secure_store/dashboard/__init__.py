"""Static files of the dashboard. Files shared by all services are in `vendor/nodekit/dashboard`."""
