"""Grade a class's submissions, each in a new copy of the lab.

Only the lab's own files are taken from a submission, so changes to the grader have no effect. The
submitted code still runs with the lecturer's permissions, and inside the grader's process.

**Which student a file belongs to.**

* Moodle names the student in every path. Google Classroom keeps the students' own file names.
* Loose files such as `Ann - ring.py` and `Ann - step.py` share a row, as do `ring_1122.py` and
  `step_1122.py`. A file such as `election(1).py` is graded alone, and its row states that the
  student is unknown.
* Each subdirectory counts as one student. The exceptions are a download from Moodle or Drive, and a
  single subdirectory that holds the whole class. If a class still gets only one row, pass its
  subdirectory to the command.

**Which files are graded.**

* The lab's files are recognized by their functions or their names, at any depth and inside ZIP and
  tar files. Every encoding that Notepad offers works, and so does the name `election.py.txt`.
* If a file has several versions, the grader chooses one and adds a remark. In case of a tie, the
  submission is not graded, and its row names the files.
* If the whole project is submitted, the work in `.run/lab-N` is graded. Git ignores that directory,
  so a pushed fork lacks the work and is not graded.
* A copy of the repository's solution is graded and flagged, also with other comments, docstrings or
  layout. A rewritten copy is not detected. In lab 5, a correct table can match without being a
  copy.
* RAR and 7z files, archives with a password and Moodle's online text are skipped. Extract them
  yourself, and grade again.
* A Python file above 1 MB, or an archive inside four others, is skipped.
* A submission with more than 100,000 files, or 1 GB of archives and source files, is not graded.
  The limits for the whole download are ten times as high.

**The columns of `grades.csv`.**

* Submission: The name of the directory or file. For Moodle, the student's name and Moodle's ID.
* Stages passed, each stage, First failure: The result. A submission that could not be graded has 0
  stages, and the reason.
* Remarks: A copy of the repository's solution, an unknown student, a second version or an
  unreadable file.
* Graded files, Missing files, Ignored files: The basis of the result. A missing file counts as not
  started.
* Replay: The page in the same directory that replays the failure.

If a spreadsheet would change a cell's text, the cell starts with an apostrophe. That applies to
formulas, dates, and student numbers with a leading zero or more than 11 digits. Scripts look the
first column up in a class list, so only a formula gets an apostrophe there. If a spreadsheet would
change another name, the table has the further column "Submission as text".

`students.py` divides a download into submissions. For each one, `collection.py` gathers all files,
`selection.py` chooses the lab's files among them, and `runner.py` runs the grader. `results.py`
writes the table.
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
