"""The command-line interface. Each command is a module here, or in a package of related commands."""
