"""Connections between members, and the messages that they carry."""
