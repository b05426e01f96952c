pytest_plugins = ["isolation"]
collect_ignore = ["apps"]
