"""The access modules."""
