"""Labs, in which students write the deciding functions of the real services.

In a checkout, `__main__.py` is the command. `catalog.py` lists what each lab leaves to the student,
`skeleton.py` removes it from the source, and `workspace.py` builds the copy around it.
`submissions/` grades many solutions.

In a copy, `grader.py` runs the lab's module from `stages/`, which is built from `checks.py`, and
then `live_cluster.py`. Students receive these modules, so they must not contain a solution. They
use examples and invariants instead of a second implementation.
"""
