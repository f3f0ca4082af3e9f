"""Static files of the dashboard. The files that all services share are in nodekit."""
