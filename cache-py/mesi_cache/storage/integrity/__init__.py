"""The detection of damaged and missing files, and the recovery from them."""
