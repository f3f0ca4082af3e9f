"""The commands that control access to the store.

Read the modules in this order:

```
policies.py     policy
credentials.py  the options and output of the next three modules
tokens.py       token
approles.py     approle
login.py        login
```
"""
