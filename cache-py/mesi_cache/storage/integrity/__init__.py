"""The detection of damaged and missing files, and the recovery from them.

Read the modules in this order:

    damage.py       The errors, and the remedies that their messages name.
    inspection.py   Verifies all files at a start.
    scan.py         Keeps verifying the files while the node runs.
    salvage.py      Gives up damaged files, or keeps their intact records.
    examination.py  Runs the inspection and the salvage for `doctor`.
"""
