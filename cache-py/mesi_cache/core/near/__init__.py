"""The near cache: shared copies that a home lends to clients, which are not members."""
