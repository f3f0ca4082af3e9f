"""A rehearsal of production: one application, all four services, procedures and faults.

README.md in this directory explains how to run it and what it checks.
"""
