"""The ring modules."""
