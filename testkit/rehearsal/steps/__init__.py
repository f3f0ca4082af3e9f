"""The procedures of the manuals, the faults between them, and the drills for the alerts."""
