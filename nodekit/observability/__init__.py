"""Logs, metrics and step-by-step explanations of the algorithms."""
