"""The commands that check and maintain a node's files.

Read the modules in this order:

```
doctor.py      the checks of the data and the configuration
directory.py   describing, preparing and salvaging a directory
backup.py      backup and restore
keys.py        generating and rotating keys and certificates
audit.py       verifying and archiving the audit log
quarantine.py  the writes that only a replaced primary had
```
"""
