"""Projects whose shape makes it hard to tell what a process is."""
