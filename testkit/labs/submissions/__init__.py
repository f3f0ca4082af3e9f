"""Grade a class's submissions, each in a new copy of the lab.

Only the lab's own files are taken from a submission, so changes to the grader have no effect. The
submitted code still runs with the lecturer's permissions, and inside the grader's process.

`students.py` divides a download into submissions. For each one, `collection.py` gathers all files,
`selection.py` chooses the lab's files among them, and `runner.py` runs the grader. `results.py`
writes the table.

docs/labs.md states the rules that lecturers rely on.
"""

from testkit.labs.submissions.entries import SubmissionError
from testkit.labs.submissions.results import write_table
from testkit.labs.submissions.runner import TIMEOUT_S, grade, grade_all, read_submission
from testkit.labs.submissions.students import find_submissions

__all__ = [
    "TIMEOUT_S",
    "SubmissionError",
    "find_submissions",
    "grade",
    "grade_all",
    "read_submission",
    "write_table",
]
