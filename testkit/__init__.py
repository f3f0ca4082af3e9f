"""Test tools shared by the four services: simulation, process clusters and history checkers.

The services never import this package at run time, which import-linter enforces. README.md gives an
overview of the subpackages.
"""
