"""The processes and files of the rehearsed installation."""
