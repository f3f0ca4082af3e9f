"""The installed command and its subcommands."""
