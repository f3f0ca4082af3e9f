"""The commands that read and write secrets.

Read the modules in this order:

```
secrets.py       the commands for single secrets
values.py        converting values for input and output
folders.py       reading all secrets under a prefix
run.py           starting a program with secrets
environment.py   converting secrets to variables
transfer.py      import and export
secret_files.py  .env and JSON files
```
"""
