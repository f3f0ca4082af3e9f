"""The write log, which holds acknowledged writes until the backing store has them."""
