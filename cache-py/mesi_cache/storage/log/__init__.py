"""The write log, which holds acknowledged writes until the backing store has them.

Read the modules in this order:

    write_log.py      The format and the segments.
    commit_log.py     Decides when the log is synced and when a write is committed.
    log_reader.py     Reads the segments at a start.
    progress_file.py  Reveals a log or a database that has lost its end.
"""
