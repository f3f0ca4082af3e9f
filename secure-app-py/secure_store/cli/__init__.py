"""The subcommands of `secure-store` and `main.py`.

Read the modules in this order:

```
main.py             the list of commands
program.py          the command group, and what the client commands share
remote.py           the options for reaching a node
client/             the client commands
parsing.py          the click classes of the admin commands
failures.py         their error messages and exit codes
common.py           their output, and their access to a node's files
access/             tokens, AppRoles and policies
cluster/            setting up a pair and changing its roles
maintenance/        checks, backups and keys
dev_credentials.py  the credentials of development containers
```
"""
