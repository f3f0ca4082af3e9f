"""The pure protocol logic. Time is passed in, and all effects are returned in a `Step`."""
