"""The stages of each lab, as `STAGES`. Importing one of these modules imports the student's code.

Any correct solution must pass. A check therefore tests only what the handout or a docstring
requires, and ignores log lines, optional optimizations and the choice among valid results.
"""
