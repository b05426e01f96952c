"""One chat application for each web server. `MANAGER` holds the manager's arguments, in JSON."""
