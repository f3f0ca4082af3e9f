"""The credentials modules."""
