"""Static files of the dashboard served at `/`. Shared components come from nodekit."""
