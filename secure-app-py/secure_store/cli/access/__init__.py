"""The commands that control access to the store.

Read the modules in this order:

```
policies.py     policy
credentials.py  the options and output of the next two modules
tokens.py       token
approles.py     approle and login
```
"""
